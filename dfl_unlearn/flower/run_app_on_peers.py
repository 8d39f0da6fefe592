"""Peer-to-peer training of a Flower app, and replay of it without the server."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property
from typing import Any

import networkx as nx
import numpy as np
from flwr.app import ArrayRecord
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn._core.progress import phase, showing_progress
from dfl_unlearn._core.roster import name_of
from dfl_unlearn.engine.callbacks import describe_loss
from dfl_unlearn.engine.record.effective_mixing_matrices import RoundWeights
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.flower import _compat
from dfl_unlearn.flower.app_loading import Given, load_app
from dfl_unlearn.flower.client_calls import Figures
from dfl_unlearn.flower.gossip_averaging import Rows
from dfl_unlearn.flower.passive_server import run_server_app
from dfl_unlearn.flower.peer_clients import AppRunSetup, FlowerPeers
from dfl_unlearn.rng import RngTree
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.tracing.influence_trace import InfluenceTrace, mixing_power


def run_app(
    app: Given,
    topology: Any = "ring",
    *,
    peers: int | None = None,
    seed: int | None = None,
    absent: Iterable[int | str] = (),
    keep_rounds: bool = False,
    progress: bool = True,
    flower_log: bool = False,
    run_config: Mapping[str, Any] | None = None,
    **settings: Any,
) -> AppNetwork:
    """Train an unchanged Flower app peer to peer, in this process.

    The app's server decides who trains and how. Each peer trains its local model and
    then averages with its neighbours. Peer i has the ``partition-id`` i.

    Clients that the server does not select only relay. If clients send only part of the
    model, that part is averaged and stored; numbered arrays are matched by shape, in
    order. The statistics of batch normalization are averaged, but integer arrays stay
    local. A metric that is NaN is left out of means, and a warning and the report name
    the peer. ``num-supernodes`` is read from the app's default federation, even after
    ``flwr run`` has commented that out.

    The server's average is used only for the server's own evaluation, so FedProx pulls
    each peer towards its own model. The first message is sent twice, to detect unseeded
    randomness or global state.

    Args:
        app: The folder that ``flwr run`` takes, or a pair (ClientApp, ServerApp).
        topology: A name, a file, a graph, a ``Topology`` or a schedule of them.
            ``"server"`` gives the app's federated averaging, for comparison.
        peers: Number of peers, if the topology does not fix it; None uses the app's
            ``num-supernodes``, else 8.
        seed: Seed of the app's ``random``, NumPy and torch CPU generators. With None,
            the server follows seed 0 and the clients a secret, since they may draw
            privacy noise. Two calls then differ if the clients draw anything.
        absent: Peers that hold no data and only relay models.
        keep_rounds: Store the models of every round if they fit in a quarter of the
            free memory, which saves ``without`` one of its two trainings.
        progress: Whether to show the progress of long runs.
        flower_log: Show Flower's log, which includes the server-side evaluation.
        run_config: Overrides of ``[tool.flwr.app.config]``, under the app's keys.
        **settings: More overrides, with underscores for hyphens.

    Returns:
        The peers after the server's last round.

    Example:
        >>> import numpy as np
        >>> from flwr import app, clientapp, serverapp
        >>> from dfl_unlearn import run_app
        >>> client, server = clientapp.ClientApp(), serverapp.ServerApp()
        >>> @client.train()
        ... def train(message, context):  # a real client updates the arrays
        ...     message.content["metrics"] = app.MetricRecord({"num-examples": 1})
        ...     return app.Message(message.content, reply_to=message)
        >>> @server.main()
        ... def main(grid, context):
        ...     serverapp.strategy.FedAvg().start(grid, app.ArrayRecord([np.ones(3)]))
        >>> run_app((client, server), "ring", peers=4)
        AppNetwork(flower-app, ring, 4 peers, 3 rounds, 3 parameters)
    """
    secret = RngTree.of(seed).secret
    seed = 0 if seed is None else seed
    validate.integer(seed=seed, at_least=0)
    validate.of_type(Mapping, run_config=run_config or {})
    loaded = load_app(app, run_config or {}, settings)
    schedule = loaded.schedule(topology, peers, seed=seed)
    setup = AppRunSetup(app=loaded, schedule=schedule, seed=seed, secret=secret)
    group = FlowerPeers(setup.without(absent), keep_rounds=keep_rounds)
    with _show_progress(group, "training" if progress else "", loaded.rounds):
        run_server_app(group, log=flower_log)
    return AppNetwork(group, progress=progress)


class AppNetwork:
    """Peers that have trained a Flower app; the result of ``run_app``.

    The server's instructions are recorded, so no method runs the server again.

    Attributes:
        setup: The app, topology, seed and excluded data.
        trained: The app's training metrics, per round and peer.
        evaluated: Its evaluation metrics after each round's averaging, per peer.

    Example:
        >>> from dfl_unlearn import AppNetwork
        >>> def unlearn_peer(network: AppNetwork, peer: int) -> AppNetwork:
        ...     return network.again(absent=[peer])  # retrain without its data
    """

    def __init__(self, peers: FlowerPeers, *, progress: bool) -> None:
        """Wrap trained peers."""
        self._peers, self._progress, self.setup = peers, progress, peers.setup
        self.trained, self.evaluated = peers.trained, peers.evaluated

    def __repr__(self) -> str:
        """Return a one-line summary of app, topology and size."""
        return (
            f"AppNetwork({self.setup.app.name}, {self.topology.name}, {len(self.rows)} "
            f"peers, {self.rounds} rounds, {self.rows.shape[1]} parameters)"
        )

    @property
    def rows(self) -> Rows:
        """Each peer's floating-point arrays, flattened; shape ``(N, P)``."""
        return self._peers.models.rows

    @property
    def rounds(self) -> int:
        """T, the number of rounds."""
        return len(self.trained)

    @property
    def info(self) -> dict[str, bool]:
        """``repeatable`` is False if the app was found to be non-deterministic."""
        return {"repeatable": bool(self._peers.repeatable)}

    @cached_property
    def topology(self) -> Topology:
        """The topology; for a schedule, the edges it used (all if disconnected)."""
        schedule = self.setup.schedule
        if isinstance(schedule, Topology):
            return schedule
        graph = nx.empty_graph(schedule.n)
        for t in range(self.rounds):
            graph.add_edges_from(schedule.at(t).edges.tolist())
        if not nx.is_connected(graph):
            graph = nx.complete_graph(schedule.n)
        whole = Topology.from_graph(graph, name="changing")
        return replace(whole, labels=schedule.at(0).labels)

    def arrays(self, peer: int | str) -> ArrayRecord:
        """Return the arrays that a peer shares, as a Flower ``ArrayRecord``."""
        return self._peers.models.arrays(self.topology.member(peer))

    def stacked(self) -> dict[str, NDArray[Any]]:
        """Return every array of the model by name, with a first axis over peers."""
        models = self._peers.models
        each = list(map(models.layout.named, models.rows, models.counters, strict=True))
        return {name: np.stack([one[name] for one in each]) for name in each[0]}

    def own(self) -> dict[int, Figures]:
        """Run the app's evaluation, if it has one, at every peer with data."""
        orders = self._peers.latest_instructions("evaluate") or [
            order.as_evaluation() for order in self._peers.latest_instructions("train")
        ]
        with _compat.silence_flower_log(), _compat.freeze_gc():
            found = {order.peer: self._peers.query_metrics(order) for order in orders}
        return {peer: figures for peer, figures in found.items() if figures}

    def again(self, *, absent: Iterable[int | str] = ()) -> AppNetwork:
        """Retrain from scratch with the same instructions and random streams.

        Args:
            absent: Peers that hold no data in the retraining, besides those that are
                absent from this network.

        Returns:
            A new network; this one is unchanged.
        """
        other = self._peers.untrained_copy(self.setup.without(absent))
        with self._replaying(other, "retraining"):
            for _ in other.replay_script(self._peers.script):
                pass
        return AppNetwork(other, progress=self._progress)

    def without(self, peer: int | str) -> tuple[AppNetwork, InfluenceTrace]:
        """Retrain without a peer's data, and compare the models round by round.

        Args:
            peer: The peer. It stays in the network and relays models.

        Returns:
            The retrained network, and a trace of the L2 distances between each peer's
            original and retrained model.
        """
        source, peers = self._require_peer_with_data(peer), self._peers
        other = peers.untrained_copy(self.setup.without([source]))
        twin = None if peers.past else peers.untrained_copy(self.setup)
        past = twin.replay_script(peers.script) if twin else peers.past or ()
        with self._replaying(other, f"training without peer {name_of(source)}"):
            pairs = zip(past, other.replay_script(peers.script), strict=True)
            norms = np.array([np.linalg.norm(a - b, axis=1) for a, b in pairs], float)
        if twin and not np.array_equal(twin.models.rows, self.rows):
            peers.doubt()
        trace = replace(self.influence(source), mode="leave_out", norms=norms)
        return AppNetwork(other, progress=self._progress), trace

    def influence(self, peer: int | str) -> InfluenceTrace:
        """Return a peer's influence as predicted by the mixing matrices alone."""
        schedule, works = self.setup.schedule, np.ones(len(self.rows), np.bool_)
        trace = mixing_power(
            self.topology,
            self.topology.member(peer),
            self.rounds,
            mixing=lambda t: RoundWeights(
                by_age=(schedule.at(t).weights,), works=works
            ),
        )
        return replace(trace, labels=self.topology.labels)

    @contextmanager
    def _replaying(self, peers: FlowerPeers, label: str) -> Iterator[None]:
        with (
            _compat.silence_flower_log(),
            _compat.freeze_gc(),
            _show_progress(peers, label if self._progress else "", self.rounds),
        ):
            yield

    def _require_peer_with_data(self, peer: int | str) -> int:
        number = self.topology.member(peer)
        if number in self.setup.absent:
            raise InvalidArgumentError(
                f"peer: must hold data, got {name_of(number)}, which is absent; name "
                "another"
            )
        return number


@contextmanager
def _show_progress(peers: FlowerPeers, label: str, last: int | None) -> Iterator[None]:
    """Show progress up to round ``last``, if known; an empty label shows nothing."""
    with (
        showing_progress(bool(label)),
        phase(label, last, unit="rounds") as work,
    ):

        def on_round(t: int, told: Mapping[int, Figures]) -> None:
            name = next((k for one in told.values() for k in one if "loss" in k), "")
            losses = [one[name] for one in told.values() if name in one]
            unknown = np.isnan(losses).any()  # reported, not missing
            work.detail = (
                "mean loss nan" if unknown else describe_loss(np.array(losses, float))
            )
            work.advance(t - work.done)

        peers.on_round = on_round if label else None
        try:
            yield
        finally:
            peers.on_round = None
