"""Gossip as a Flower strategy: clients train local models and neighbours average."""

import logging
import os
import time
from collections.abc import Iterable, Mapping
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy

from dfl_unlearn._core import validate
from dfl_unlearn._core.roster import Roster
from dfl_unlearn._core.validate import safe_repr
from dfl_unlearn.errors import AppError, InvalidArgumentError, MissingInputError
from dfl_unlearn.flower.client_calls import (
    EXAMPLES,
    Figures,
    extract_metrics,
    extract_model_record,
    format_call_failure,
)
from dfl_unlearn.flower.gossip_averaging import (
    PeerModels,
    Rows,
    read_update_weights,
    resolve_schedule,
)
from dfl_unlearn.topology.graph import Topology

_LOG = logging.getLogger(__name__)
_PARTITION = "partition-id"


class Gossip(Strategy):
    """A drop-in replacement for ``FedAvg`` that trains without a global model.

    It runs on Flower's engine, so the server still relays all messages and sees all
    models. The ``arrays`` that ``start`` returns and passes to ``evaluate_fn`` are the
    mean of the models.

    Flower assigns random node ids. Peers are numbered by the metric ``partition-id`` of
    their first replies or, if it is missing, by node id with a warning.

    Attributes:
        nodes: The Flower node id of each peer.
        trained: The app's training metrics, per round and peer.
        evaluated: Its evaluation metrics after each round's averaging, per peer.
        failures: Error messages collected with ``strict=False``.

    Example:
        >>> from dfl_unlearn import Gossip
        >>> strategy = Gossip("ring", peers=4)
        >>> def main(grid, arrays):  # in your ServerApp
        ...     return strategy.start(grid, arrays, num_rounds=2)
    """

    def __init__(
        self,
        topology: Any = "ring",
        *,
        peers: int | None = None,
        weighted_by_key: str | None = None,
        evaluate_every: int = 1,
        strict: bool = True,
        **parameters: Any,
    ) -> None:
        """Configure the topology and the averaging.

        Args:
            topology: A name, a file, a graph, a ``Topology`` or a schedule of them.
            peers: Number of Flower nodes to wait for. With a name or a file, None takes
                those connected once none has joined for a second.
            weighted_by_key: A metric n_i, such as ``"num-examples"``. A peer's update
                is then scaled by N n_i / sum(n), which on ``"complete"`` is FedAvg.
            evaluate_every: Rounds between evaluations at the peers; 0 is never.
            strict: Whether a failed or late client ends the run. Otherwise its peer
                only relays models in that round.
            **parameters: Parameters of a named topology, as for ``load_topology``.

        Raises:
            InvalidArgumentError: If parameters are passed with a topology object.
        """
        validate.integer(evaluate_every=evaluate_every, at_least=0)
        peers = parameters.pop("n", peers)
        named = isinstance(topology, str | os.PathLike)
        if parameters and not named:
            raise InvalidArgumentError(
                f"{next(iter(parameters))}: must go with the name of a topology, got a "
                f"{type(topology).__name__}; leave it out"
            )
        if peers is not None or not (named or getattr(topology, "n", None) == 0):
            topology, parameters = (
                resolve_schedule(topology, peers, parameters=parameters),
                {},
            )
            peers = topology.n
        self._topology, self._parameters, self._wanted = topology, parameters, peers
        self._key = weighted_by_key
        self._every, self._strict = evaluate_every, strict
        self._models: PeerModels | None = None
        self.nodes: list[int] = []
        self.trained: list[dict[int, Figures]] = []
        self.evaluated: list[dict[int, Figures]] = []
        self.failures: list[str] = []

    @property
    def rows(self) -> Rows:
        """Each peer's floating-point arrays, flattened; shape ``(N, P)``."""
        return self._require_models().rows

    def arrays(self, peer: int | str) -> ArrayRecord:
        """Return a peer's model as a Flower ``ArrayRecord``."""
        graph = self._topology
        roster = Roster.anonymous(len(self.rows))
        if isinstance(graph, Topology):
            roster = graph.roster
        return self._require_models().arrays(roster.index(peer))

    def summary(self) -> None:
        """Write the settings into Flower's log."""
        logging.getLogger("flwr").info("\t└──> %s", self._topology)

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> list[Message]:
        """Send each client its local model; in round 1 all receive ``arrays``."""
        if server_round == 1 or self._models is None:
            self.nodes = self._wait_for_nodes(grid)
            schedule = resolve_schedule(
                self._topology, len(self.nodes), parameters=self._parameters
            )
            self._models = PeerModels(arrays, schedule)
            self.trained, self.evaluated, self.failures = [], [], []
        return self._build_messages("train", server_round, config)

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord, MetricRecord | None]:
        """Average between neighbours, and return the mean model and metrics."""
        models, received = self._require_models(), list(replies)
        if not models.rounds:  # all models were equal until now
            self._order_nodes_by_partition(received)
        answers = self._collect_replies("train", server_round, received)
        for peer, content in answers.items():
            models.receive(peer, extract_model_record(content, f"peer {peer}")[1])
        told = {peer: extract_metrics(content) for peer, content in answers.items()}
        weights = None if self._key is None else read_update_weights(told, self._key)
        models.gossip(weights=weights)
        self.trained.append(told)
        self.evaluated.append({})
        return models.mean(), _mean_metrics(told)

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> list[Message]:
        """Send each client its local model, if an evaluation is due."""
        due = self._evaluation_due(server_round)
        return self._build_messages("evaluate", server_round, config) if due else []

    def aggregate_evaluate(
        self, server_round: int, replies: Iterable[Message]
    ) -> MetricRecord | None:
        """Return the means of the metrics."""
        if self._evaluation_due(server_round):
            answers = self._collect_replies("evaluate", server_round, replies)
            self.evaluated[-1] = {i: extract_metrics(one) for i, one in answers.items()}
        return _mean_metrics(self.evaluated[-1])

    def _require_models(self) -> PeerModels:
        if self._models is None:
            raise MissingInputError(
                "strategy: must have trained to have models, got none; call start"
            )
        return self._models

    def _evaluation_due(self, round: int) -> bool:
        return self._every > 0 and round % self._every == 0

    def _wait_for_nodes(self, grid: Grid) -> list[int]:
        """Wait for the Flower nodes, which join one by one even in a simulation."""
        before: list[int] = []
        while True:
            nodes = sorted(grid.get_node_ids())
            if len(nodes) >= (self._wanted or 2) and (self._wanted or nodes == before):
                return nodes
            logging.getLogger("flwr").info(
                "Waiting for nodes: %d connected", len(nodes)
            )
            before = nodes
            time.sleep(1)

    def _order_nodes_by_partition(self, replies: Iterable[Message]) -> None:
        named = {
            extract_metrics(reply.content).get(_PARTITION): reply.metadata.src_node_id
            for reply in replies
            if reply.has_content()
        }
        if set(named) == set(range(len(self.nodes))):
            self.nodes = [named[peer] for peer in range(len(self.nodes))]
        else:
            _LOG.warning(
                "peers are numbered by node id, so neighbours may differ from run to "
                "run; let every client report its %r among the metrics",
                _PARTITION,
            )

    def _build_messages(
        self, kind: str, round: int, config: ConfigRecord
    ) -> list[Message]:
        config["server-round"] = round
        return [
            Message(
                RecordDict({"arrays": self.arrays(i), "config": config}), node, kind
            )
            for i, node in enumerate(self.nodes)
        ]

    def _collect_replies(
        self, kind: str, round: int, replies: Iterable[Message]
    ) -> dict[int, RecordDict]:
        """Return the contents of the replies by peer, in peer order."""
        by_node, answers = {one.metadata.src_node_id: one for one in replies}, {}
        for peer, reply in enumerate(map(by_node.get, self.nodes)):
            if reply is not None and reply.has_content():
                answers[peer] = reply.content
                continue
            got = "no reply in time"
            if reply is not None:
                got = safe_repr(str(reply.error.reason).strip().rpartition("\n")[2])
            words = format_call_failure(kind, peer, round, got)
            if self._strict:
                raise AppError(f"{words}, or continue with strict=False")
            _LOG.warning("%s", words)
            self.failures.append(words)
        return answers


def _mean_metrics(told: Mapping[int, Figures]) -> MetricRecord | None:
    """Return each metric's sample-weighted mean over the peers that report it."""
    means = MetricRecord()
    for name in dict.fromkeys(name for one in told.values() for name in one):
        pairs = [
            (one.get(EXAMPLES, 1), one[name]) for one in told.values() if name in one
        ]
        if name not in (EXAMPLES, _PARTITION) and (total := sum(n for n, _ in pairs)):
            means[name] = sum(n * value for n, value in pairs) / total
    return means or None
