"""A ClientApp at every peer: local training followed by gossip averaging.

Peers execute the server's instructions and record them. Instructions contain no trained
model, so they can be replayed without a server, and without some peers' data.
"""

import copy
import logging
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from flwr.app import ArrayRecord, Context, RecordDict

from dfl_unlearn._core import validate
from dfl_unlearn.engine.available_resources import available_memory
from dfl_unlearn.errors import AppError, InvalidArgumentError
from dfl_unlearn.flower import _compat
from dfl_unlearn.flower.app_loading import FlowerApp
from dfl_unlearn.flower.client_calls import (
    EXAMPLES,
    Figures,
    build_client_context,
    call_client_app,
    copy_records,
    extract_metrics,
    extract_model_record,
)
from dfl_unlearn.flower.gossip_averaging import PeerModels, Rows, read_update_weights
from dfl_unlearn.rng import RngTree
from dfl_unlearn.topology.graph import TopologySchedule

_LOG = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Instruction:
    """An instruction: a server's message to a peer, without the model.

    Attributes:
        peer: The recipient.
        kind: Flower's message type, such as ``train`` or ``train.unlearn``.
        records: The message's other records.
        slot: Name of the record that receives the peer's model, or None.
        group: Flower's ``group_id``.
        whole: Whether that model includes the arrays that clients do not share.
    """

    peer: int
    kind: str
    records: RecordDict
    slot: str | None
    group: str = ""
    whole: bool = False

    @property
    def category(self) -> str:
        """The kind without its action."""
        return self.kind.partition(".")[0]

    def as_evaluation(self) -> Instruction:
        """Convert a training instruction to an evaluation instruction."""
        rename = _compat.evaluate_record_name
        records = RecordDict({rename(k): v for k, v in self.records.items()})
        slot = self.slot and rename(self.slot)
        return replace(self, kind="evaluate", records=records, slot=slot)


@dataclass(frozen=True, kw_only=True)
class AppRunSetup:
    """Everything that determines a run, except its initial model and instructions.

    Attributes:
        app: The app that the peers run.
        schedule: The topology of each round.
        seed: Seed of the app's random generators.
        secret: As in ``RngTree``.
        absent: Peers without data, at which the app is never called.
    """

    app: FlowerApp
    schedule: TopologySchedule
    seed: int
    secret: bytes | None = field(default=None, repr=False)
    absent: frozenset[int] = frozenset()

    def without(self, absent: Iterable[int | str]) -> AppRunSetup:
        """Return the setup with these peers, and departed ones, marked absent."""
        if isinstance(absent, str) or not isinstance(absent, Iterable):
            validate.of_type(list, why="e.g. [3]", absent=absent)
        first = self.schedule.at(0)
        gone = self.absent.union(first.left, map(first.member, absent))
        if len(gone) == first.n:
            raise InvalidArgumentError(
                f"absent: must leave a peer with data, got all {first.n}; name fewer"
            )
        return replace(self, absent=gone)


class FlowerPeers:
    """The peers of one Flower run.

    Attributes:
        start: The initial model, once it is known.
        script: All executed instructions in order, and None where a round ends.
        trained: Training metrics per round and peer.
        evaluated: Evaluation metrics per round and peer, after the averaging.
        answers: Trained rows and metrics of the current round.
        past: The rows after every round; None if not requested or too large.
        repeatable: Whether a repeated call gave the same reply; None until tested.
        on_round: Callback that receives the number and metrics of each finished round.
    """

    models: PeerModels

    def __init__(self, setup: AppRunSetup, *, keep_rounds: bool = False) -> None:
        """Give every peer its context; ``begin`` gives it a model."""
        self.setup, n = setup, setup.schedule.n
        self.start: ArrayRecord | None = None
        self.script: list[Instruction | None] = []
        self.trained: list[dict[int, Figures]] = []
        self.evaluated: list[dict[int, Figures]] = []
        self.answers: dict[int, tuple[Rows, Figures]] = {}
        self.past: list[Rows] | None = [] if keep_rounds else None
        self.repeatable: bool | None = None
        self.on_round: Callable[[int, Mapping[int, Figures]], None] | None = None
        self._not_finite: set[str] = set()  # metrics that were warned about
        self._room = available_memory() // 4 if keep_rounds else 0
        self._heard: Counter[tuple[str, int]] = Counter()  # messages in this round
        config = setup.app.config
        self._contexts = [
            build_client_context(i, n, run_config=config) for i in range(n)
        ]

    def begin(
        self, start: ArrayRecord, shared: Mapping[str, str] | None = None
    ) -> None:
        """Give every peer the initial model; see ``PeerModels``."""
        self.models = PeerModels(start, self.setup.schedule, shared)
        self.start = self.models.start

    def untrained_copy(self, setup: AppRunSetup) -> FlowerPeers:
        """Return untrained peers with the same initial model."""
        assert self.start is not None
        other = FlowerPeers(setup)
        other.begin(self.start, self.models.shared)
        other.repeatable = self.repeatable
        return other

    def latest_instructions(self, category: str) -> list[Instruction]:
        """Return each peer's last instruction of a category, or another peer's."""
        found: dict[int, Instruction] = {}
        for step in reversed(self.script):
            if step is None and found:
                break
            if step is not None and step.category == category:
                found.setdefault(step.peer, step)
        peers = range(self.setup.schedule.n if found else 0)
        return [found.get(i) or replace(found[min(found)], peer=i) for i in peers]

    def replay_script(self, script: Sequence[Instruction | None]) -> Iterator[Rows]:
        """Replay a script, yielding the rows after every round."""
        for step in script:
            if step is None:
                self.end_round()
                yield self.models.rows
            else:
                self.execute_instruction(step)

    def execute_instruction(self, order: Instruction) -> RecordDict | None:
        """Return a peer's reply; None if it has no data or its failure is tolerated."""
        peer, trains = order.peer, order.category == "train"
        on_trial = trains and self.repeatable is None
        spare = copy.deepcopy(self._contexts[peer]) if on_trial else None
        reply = self._reply(order, self._contexts[peer])
        if reply is not None and not _compat.is_not_implemented(reply):
            figures = extract_metrics(reply)
            self._warn_if_not_finite(peer, figures)
            if trains:
                _, arrays = extract_model_record(reply, f"peer {peer}")
                self.answers[peer] = self.models.receive(peer, arrays), figures
                if spare is not None:
                    self._check_determinism(order, spare, arrays)
            elif order.category == "evaluate" and self.evaluated:
                self.evaluated[-1].setdefault(peer, {}).update(figures)
        self._heard[order.kind, peer] += 1
        self.script.append(order)
        return reply

    def query_metrics(self, order: Instruction) -> Figures:
        """Return the metrics of a reply without changing the peer's state."""
        reply = self._reply(order, copy.deepcopy(self._contexts[order.peer]))
        return (
            {}
            if reply is None or _compat.is_not_implemented(reply)
            else extract_metrics(reply)
        )

    def end_round(self) -> None:
        """Replace the models by the neighbours' averages of the trained ones."""
        self.script.append(None)
        told = {peer: self.answers[peer][1] for peer in sorted(self.answers)}
        self.answers = {}
        pooled = self.setup.schedule.at(self.models.rounds).server
        self.models.gossip(
            weights=read_update_weights(told, EXAMPLES) if pooled else None
        )
        self.trained.append(told)
        self.evaluated.append({})
        self._heard.clear()
        if self.past is not None:
            self.past.append(self.models.rows)
            narrowed = self.past[0].shape != self.models.rows.shape
            if narrowed or len(self.past) * self.models.rows.nbytes > self._room:
                self.past = None
        if self.on_round is not None:
            self.on_round(len(self.trained), told)

    def doubt(self) -> None:
        """Mark the app as non-deterministic, and warn once."""
        if self.repeatable:
            _LOG.warning(
                "the app gave two different replies to the same message, so runs are "
                "not reproducible and measured influence includes randomness; keep "
                "state in context.state, and use the global generators of random, "
                "NumPy or torch"
            )
        self.repeatable = False

    def _warn_if_not_finite(self, peer: int, figures: Figures) -> None:
        for name, value in figures.items():
            if not math.isfinite(value) and name not in self._not_finite:
                self._not_finite.add(name)
                _LOG.warning(
                    "app: peer %d reports %s for the metric %s",
                    peer,
                    value,
                    validate.safe_repr(name),
                )

    def _reply(self, order: Instruction, context: Context) -> RecordDict | None:
        if order.peer in self.setup.absent:
            return None
        # Strategies request an evaluation even if the client has no handler for it.
        client = self.setup.app.client
        if order.kind == "evaluate" and not _compat.has_handler(client, order.kind):
            return None
        return self._call(order, context)

    def _call(self, order: Instruction, context: Context) -> RecordDict:
        content, peer = copy_records(order.records), order.peer
        if order.slot is not None:
            own = self.models.arrays(peer)
            content[order.slot] = self.models.completed(own) if order.whole else own
        message = _compat.server_message(
            content, peer, kind=order.kind, group=order.group
        )
        rng = RngTree(self.setup.seed, secret=self.setup.secret)
        rng = rng.child(str(self._heard[order.kind, peer]))
        round = len(self.trained) + (order.category == "train")
        return call_client_app(
            self.setup.app.client, message, context, rng=rng, round=round
        )

    def _check_determinism(
        self, order: Instruction, spare: Context, first: ArrayRecord
    ) -> None:
        """Resend a message with the same context and seed, and compare the replies."""
        try:
            _, second = extract_model_record(
                self._call(order, spare), f"peer {order.peer}"
            )
        except AppError:
            second = ArrayRecord()
        self.repeatable = True
        if array_bytes(first) != array_bytes(second):
            self.doubt()


def array_bytes(arrays: ArrayRecord) -> dict[str, bytes]:
    """Return a record's raw bytes by name, for comparing models."""
    return {name: array.data for name, array in arrays.items()}
