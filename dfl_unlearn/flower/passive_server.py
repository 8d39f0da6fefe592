"""Runs the app's ServerApp as a coordinator whose global model is never used.

Each message reaches a peer with the peer's model in place of the server's. The reply
goes to the server unchanged, and the server's average is discarded. This loses nothing
only if the server does no more than average, which is checked.
"""

from collections.abc import Iterator, Mapping, Sequence

import numpy as np
from flwr.app import ArrayRecord, Context, Error, Message, RecordDict

from dfl_unlearn._core.validate import safe_repr
from dfl_unlearn.errors import AppError, DflUnlearnError, UnsupportedRequestError
from dfl_unlearn.flower import _compat
from dfl_unlearn.flower.array_layout import select_arrays
from dfl_unlearn.flower.client_calls import (
    EXAMPLES,
    Figures,
    copy_records,
    extract_model_record,
    seeded_global_rngs,
    summarize_exception,
)
from dfl_unlearn.flower.gossip_averaging import Rows
from dfl_unlearn.flower.in_process_grid import LocalGrid
from dfl_unlearn.flower.peer_clients import FlowerPeers, Instruction, array_bytes
from dfl_unlearn.rng import RngTree


def run_server_app(peers: FlowerPeers, *, log: bool) -> None:
    """Run the app's server to completion; ``log`` shows Flower's log."""
    setup, onlooker = peers.setup, _ServerMessageRouter(peers)
    grid = LocalGrid(setup.schedule.n, onlooker.answer)
    config = dict(setup.app.config)
    context = Context(_compat.RUN, _compat.SERVER, {}, RecordDict(), config)
    draws = seeded_global_rngs(RngTree(setup.seed), "server", who="server", round=0)
    with grid.host_server(log=log), draws:
        try:
            setup.app.server(grid, context)
        except DflUnlearnError:
            raise
        except (Exception, SystemExit) as error:
            raise AppError(
                "app: its server must run to the end, got "
                f"{summarize_exception(error)}; fix the app or its configuration"
            ) from error
    onlooker.end_round()
    if not any(peers.trained):
        raise AppError(
            "app: must train at some peer, got a server that ended before any did; "
            "raise its number of rounds or its fraction of clients that train"
        )


class _ServerMessageRouter:
    """Converts a server's messages to instructions and detects round boundaries.

    Servers send a round at once, message by message, or from threads. A round ends when
    an evaluation begins, when a peer is asked to train again, or when the round's
    identifier changes: its group, else ``server-round``, else the server's model.
    """

    def __init__(self, peers: FlowerPeers) -> None:
        self._peers = peers
        self._name: object = None
        self._asked: set[int] = set()  # peers asked to train in this round
        self._accepted: dict[str, bytes] = {}  # the server's newest model
        self._answers: Mapping[int, tuple[Rows, Figures]] = {}  # previous round

    def answer(self, messages: Sequence[Message]) -> Iterator[Message]:
        for message in messages:
            reply = self._peers.execute_instruction(self._to_instruction(message))
            if reply is None:
                yield Message(Error(0, "the peer gave no answer"), reply_to=message)
            else:
                yield Message(copy_records(reply), reply_to=message)

    def end_round(self) -> None:
        if self._asked:
            self._answers, self._asked = self._peers.answers, set()
            self._peers.end_round()

    def _to_instruction(self, message: Message) -> Instruction:
        about, sent, slot = message.metadata, message.content, None
        peer, category = about.dst_node_id - 1, about.message_type.partition(".")[0]
        whole = False
        if category == "train" or (category == "evaluate" and sent.array_records):
            slot, arrays = extract_model_record(sent, "the server")
            if self._peers.start is None:
                self._peers.begin(arrays)
                self._accepted = array_bytes(arrays)
            whole = len(arrays) == len(self._peers.models.start)
        records = copy_records({k: record for k, record in sent.items() if k != slot})
        if category == "train":
            numbers = (
                one.get("server-round") for one in records.config_records.values()
            )
            name = about.group_id or next(filter(None, numbers), array_bytes(arrays))
            if name != self._name or peer in self._asked:
                self.end_round()
            self._check_unchanged_or_averaged(arrays)
            self._name = name
            self._asked.add(peer)
        elif category == "evaluate":
            self.end_round()
        kind, group = about.message_type, about.group_id
        return Instruction(
            peer=peer, kind=kind, records=records, slot=slot, group=group, whole=whole
        )

    def _check_unchanged_or_averaged(self, arrays: ArrayRecord) -> None:
        """Reject a model that is neither the previous one nor an average of replies."""
        answers, self._answers = self._answers, {}
        if array_bytes(arrays) == self._accepted:
            return
        layout = self._peers.models.layout
        row, _ = layout.read(self._shared_part(arrays), "the server")
        # Servers sum in the arrays' own precision.
        coarse = any(place.dtype == np.float16 for place in layout.places.values())
        rtol, off = 1e-2 if coarse else 1e-4, []
        for average in _candidate_averages(answers):
            if np.allclose(row, average, rtol=rtol, atol=rtol / 10):
                self._accepted = array_bytes(arrays)
                return
            off.append(np.abs(row - average).max())
        got = (
            f"{off[0]:.3g} off their average"
            if off
            else "that is not an average of them"
        )
        raise UnsupportedRequestError(
            f"server: must only average what clients send, got a model {got}; any "
            "further server-side step would not reach the peers: use FedAvg or "
            "FedProx"
        )

    def _shared_part(self, arrays: ArrayRecord) -> ArrayRecord:
        """Return what clients share of a model; the rest must be unchanged."""
        models = self._peers.models
        if models.shared is None or set(arrays) != set(models.start):
            return arrays
        for name in sorted(set(arrays) - set(models.shared.values())):
            if not np.array_equal(arrays[name].numpy(), models.start[name].numpy()):
                raise UnsupportedRequestError(
                    "server: must only average what clients send, got a change of the "
                    f"array {safe_repr(name)}, which they do not send; use FedAvg or "
                    "FedProx"
                )
        return select_arrays(arrays, models.shared)


def _candidate_averages(answers: Mapping[int, tuple[Rows, Figures]]) -> Iterator[Rows]:
    """Yield the averages weighted by each common metric, and the unweighted one."""
    if not answers:
        return
    rows, told = zip(*answers.values(), strict=True)
    for key in dict.fromkeys((EXAMPLES, None, *told[0])):
        weights = [figures.get(key, np.nan) if key else 1 for figures in told]
        if 0 < (total := sum(weights)) < np.inf:
            average = np.zeros_like(rows[0])
            for weight, row in zip(weights, rows, strict=True):
                average += weight / total * row
            yield average
