"""A single call of a ClientApp: context, seeding, reply and error handling."""

import copy
import random
import traceback
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict
from flwr.clientapp import ClientApp

from dfl_unlearn._core.validate import safe_repr, strip_control_chars
from dfl_unlearn.errors import AppError, InvalidArgumentError
from dfl_unlearn.flower import _compat
from dfl_unlearn.models.modules.initialization import seeded_python_and_numpy
from dfl_unlearn.rng import RngTree

STATE = "dfl-unlearn"  # the record of ``context.state`` that lists the forget samples
EXAMPLES = "num-examples"

Figures = dict[str, float]


@contextmanager
def seeded_global_rngs(
    rng: RngTree, kind: str, *, who: int | str, round: int
) -> Iterator[None]:
    """Seed the global CPU generators from a key, and restore them afterwards.

    An app's privacy noise cannot be told from its other draws, so the secret of ``rng``
    keys them all. Only a server's ``random``, which selects the clients, stays public.
    """
    of_torch = torch.get_rng_state()
    seed = rng.child(kind).key("method", who=who, round=round)
    # ``torch.manual_seed`` formats a stack trace for every kind of device.
    torch.default_generator.manual_seed((seed >> 32) % 2**63)
    try:
        with seeded_python_and_numpy(seed):
            if rng.secret is not None:
                draws = rng.child(kind).numpy("train-noise", who=who, round=round)
                np.random.seed(draws.integers(2**32, size=8))  # noqa: NPY002
                _fill_torch_state(draws)
                if who != "server":
                    random.seed(draws.bytes(32))
            yield
    finally:
        torch.set_rng_state(of_torch)


def _fill_torch_state(draws: np.random.Generator) -> None:
    """Draw torch's whole state, since it uses only 32 bits of a seed: few to guess."""
    state = torch.get_rng_state()
    words = state.numpy().view(np.uint64)
    # The 624 words of the Mersenne Twister follow three of seed and position.
    words[3 : 3 + 624] = draws.integers(2**32, size=624)
    torch.set_rng_state(state)


def build_client_context(
    peer: int, peers: int, *, run_config: Mapping[str, Any], forget: Sequence[int] = ()
) -> Context:
    """Return a client's context as in Flower's simulation, plus its forget set."""
    state = RecordDict()
    if len(forget):
        state[STATE] = ConfigRecord({"forget": [int(row) for row in forget]})
    return Context(
        run_id=_compat.RUN,
        node_id=int(peer) + 1,
        node_config={"partition-id": int(peer), "num-partitions": int(peers)},
        state=state,
        run_config=dict(run_config),
    )


def copy_records(content: Mapping[str, Any]) -> RecordDict:
    """Copy records as if they had been transmitted; only bytes are shared."""
    found = RecordDict()
    for name, record in content.items():
        own = found[name] = type(record)()
        for key, value in record.items():  # Flower's constructors take twice as long
            own[key] = copy.copy(value)
    return found


def call_client_app(
    app: ClientApp, message: Message, context: Context, *, rng: RngTree, round: int
) -> RecordDict:
    """Return a ClientApp's reply, seeding it by message type, peer and round.

    The app may modify ``message`` (see ``copy_records``). ``round`` counts from 1, as
    in Flower.

    Raises:
        AppError: If the app raises, replies with an error or returns no message.
    """
    peer, kind = context.node_id - 1, message.metadata.message_type
    try:
        with seeded_global_rngs(rng, kind, who=peer, round=round):
            reply = app(message, context)
    except (Exception, SystemExit) as error:
        raise AppError(
            format_call_failure(kind, peer, round, summarize_exception(error))
        ) from error
    if not isinstance(reply, Message):
        got = f"{safe_repr(reply)} in place of a Message"
        raise AppError(format_call_failure(kind, peer, round, got))
    if reply.has_error():
        got = f"the error {safe_repr(reply.error.reason)}"
        raise AppError(format_call_failure(kind, peer, round, got))
    return reply.content


def format_call_failure(kind: str, peer: int, round: int, got: str) -> str:
    """Format the ``AppError`` message for a failed call."""
    return (
        f"app: must answer {safe_repr(kind)} at peer {peer} in round {round}, got "
        f"{got}; fix the app"
    )


def summarize_exception(error: BaseException) -> str:
    """Format an exception as one line, with its last frame outside libraries."""
    words = strip_control_chars(" ".join(f"{type(error).__name__}: {error}".split()))[
        :300
    ]
    ours = (str(Path(__file__).parents[1]), str(Path(traceback.__file__).parent), "<")
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        if "-packages" not in frame.filename and not frame.filename.startswith(ours):
            return (
                f"{words} ({strip_control_chars(Path(frame.filename).name)}, line "
                f"{frame.lineno})"
            )
    return words


def extract_model_record(content: RecordDict, sender: str) -> tuple[str, ArrayRecord]:
    """Return the name and the record of the model that ``sender`` ("peer 3") sent."""
    found = {k: one for k, one in content.items() if isinstance(one, ArrayRecord)}
    if len(found) != 1:
        raise InvalidArgumentError(
            f"app: must send one ArrayRecord, got {safe_repr(list(found))} "
            f"from {sender}; put all that neighbours are to average into one"
        )
    return found.popitem()


def extract_metrics(content: RecordDict) -> Figures:
    """Return the scalar metrics of a reply, named the same for both app styles."""
    records: list[Mapping[str, Any]] = [
        record
        for name, record in content.config_records.items()
        if name.endswith("res.metrics")  # the metrics of a NumPyClient
    ]
    return {
        EXAMPLES if name == "num_examples" else name: value
        for record in (*content.metric_records.values(), *records)
        for name, value in record.items()
        if isinstance(value, int | float) and not isinstance(value, bool)
    }
