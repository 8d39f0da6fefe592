"""gossipy's side of the comparisons.

``against_gossipy.py`` calls ``train``, ``peers.py`` calls ``race``, and
``whole_job.py`` calls ``train_peers``.
"""

import contextlib
import io
import itertools
import logging
import time
from typing import TYPE_CHECKING

import gossipy
import networkx as nx
import numpy as np
import torch
from gossipy import core, flow_control, simul
from gossipy.data import DataDispatcher
from gossipy.data.handler import ClassificationDataHandler
from gossipy.model import TorchModel, handler, nn, sampling
from gossipy.node import PartitioningBasedNode
from torch.nn.utils import parameters_to_vector

from dfl_unlearn import Topology
from dfl_unlearn.engine.rounds.gossip_averaging import as_csr, mix

if TYPE_CHECKING:
    from others.job import Job
    from others.unlearning_job import Peer

TICKS = 100  # per round


class Curve(simul.SimulationEventReceiver):
    """Records rounds, cumulative messages, mean accuracy and evaluation CPU time."""

    def __init__(self) -> None:
        self.messages, self.scoring_s, self._tick = 0, 0.0, 0.0
        self.points: list[tuple[int, int, float]] = []

    def update_message(self, failed, msg=None) -> None:
        self.messages += not failed

    def update_evaluation(self, round, on_user, evaluation) -> None:
        accuracy = np.mean([each["accuracy"] for each in evaluation])
        self.points.append((len(self.points) + 1, self.messages, float(accuracy)))
        self.scoring_s += time.process_time() - self._tick

    def update_timestep(self, t) -> None:
        self._tick = time.process_time()

    def update_end(self) -> None:
        pass


class ReactingReceiver(PartitioningBasedNode):
    """Makes the peer that received a model react, whichever node is asked to."""

    acting: PartitioningBasedNode

    def timed_out(self, t):
        ReactingReceiver.acting = self
        return super().timed_out(t)

    def receive(self, t, msg):
        ReactingReceiver.acting = self
        return super().receive(t, msg)

    def get_peer(self):
        return PartitioningBasedNode.get_peer(self.acting)

    def send(self, t, peer, protocol):
        return PartitioningBasedNode.send(self.acting, t, peer, protocol)


class OwnCopies(handler.PartitionedTMH):
    """Gives every message a separate model copy, which no other receiver trains."""

    numbers = itertools.count()

    def caching(self, owner):
        return super().caching((owner, next(self.numbers)))


def split(inputs: torch.Tensor, labels: torch.Tensor, peers: int) -> DataDispatcher:
    """Return the example's test set and partition."""
    rows = ClassificationDataHandler(inputs, labels, test_size=0.1)
    return DataDispatcher(rows, n=peers, eval_on_user=False)


def first_model(features: int, seed: int) -> torch.nn.Module:
    """Seed gossipy and return the initial model of all peers."""
    gossipy.set_seed(seed)  # after the split, which sets the global seeds to 42
    return nn.LogisticRegression(features, 2)


def train(
    parts: DataDispatcher, graph: nx.Graph, *, seed: int, rounds: int, corrected: bool
) -> tuple[Curve, float]:
    """Return the curve and the CPU seconds of one run."""
    gossipy.LOG.setLevel(logging.WARNING)
    gossipy.CACHE.clear()
    # gossipy calls a method of NumPy's floats on what scikit-learn returns.
    area = handler.roc_auc_score
    handler.roc_auc_score = lambda *given: np.float64(area(*given))
    model = first_model(parts.data_handler.size(1), seed)
    began = time.process_time()
    learner = (OwnCopies if corrected else handler.PartitionedTMH)(
        model,
        sampling.TorchModelPartition(model, 4),
        torch.optim.SGD,
        {"lr": 1, "weight_decay": 0.001},
        torch.nn.CrossEntropyLoss(),
        create_model_mode=core.CreateModelMode.UPDATE,
    )
    network = core.StaticP2PNetwork(len(graph), nx.to_numpy_array(graph))
    node = ReactingReceiver if corrected else PartitioningBasedNode
    simulator = simul.TokenizedGossipSimulator(
        node.generate(parts, network, learner, TICKS, sync=True),
        parts,
        flow_control.RandomizedTokenAccount(C=20, A=10),
        lambda *_: 1,
        TICKS,
        core.AntiEntropyProtocol.PUSH,
        delay=core.UniformDelay(0, 10),
        sampling_eval=0.1,
    )
    curve = Curve()
    simulator.add_receiver(curve)
    simulator.init_nodes()
    with contextlib.redirect_stdout(io.StringIO()):
        simulator.start(n_rounds=rounds)
    seconds = time.process_time() - began
    simulator.remove_receiver(curve)
    handler.roc_auc_score = area
    return curve, seconds


class Given(TorchModel):
    """A module that keeps its supplied initial parameters."""

    def __init__(self, module: torch.nn.Module) -> None:
        super().__init__()
        self.inner = module

    def init_weights(self) -> None:
        pass

    def forward(self, inputs):
        return self.inner(inputs)


class Ticks(Curve):
    """Records the time after every tick."""

    def __init__(self) -> None:
        super().__init__()
        self.ends: list[float] = []

    def update_timestep(self, t) -> None:
        self.ends.append(time.perf_counter())


def run_all_to_all(
    parts: DataDispatcher,
    learner: handler.WeightedTMH,
    topology: Topology,
    *,
    ticks: int,
) -> tuple[list[float], list[torch.nn.Module]]:
    """Gossip on a regular graph; return each tick's end time and the peers' modules."""
    from gossipy.node import All2AllGossipNode

    gossipy.LOG.setLevel(logging.WARNING)
    gossipy.CACHE.clear()
    gossipy.set_seed(0)
    links = nx.to_numpy_array(topology.graph, range(topology.n))
    network = core.StaticP2PNetwork(topology.n, links)
    # A round is one tick, which costs gossipy least and makes its peers synchronous.
    nodes = All2AllGossipNode.generate(parts, network, learner, 1, sync=True)
    push, times = core.AntiEntropyProtocol.PUSH, Ticks()
    simulator = simul.All2AllGossipSimulator(nodes, parts, 1, push)
    simulator.add_receiver(times)
    simulator.init_nodes()  # runs the local steps of the first round
    # Avoid gossipy's UniformMixing, which treats all peers as neighbours of peer 0.
    shares = [np.full(int(k), 1 / k) for k in links.sum(axis=1) + 1]
    with contextlib.redirect_stdout(io.StringIO()):
        simulator.start(shares, n_rounds=ticks)
    simulator.remove_receiver(times)
    return times.ends, [nodes[i].model_handler.model for i in range(topology.n)]


def race(job: "Job") -> tuple[list[float], torch.Tensor]:
    """Train a job of ``peers.py``."""
    n, store, local = job.data.n, job.data.store, job.config.local
    rows = ClassificationDataHandler(store.inputs, store.labels, test_size=0)
    parts = DataDispatcher(rows, n=n, eval_on_user=False, auto_assign=False)
    parts.set_assignments(np.arange(len(store.labels)).reshape(n, -1).tolist(), None)
    learner = handler.WeightedTMH(
        Given(job.module()),
        torch.optim.SGD,
        {"lr": local.learning_rate},
        torch.nn.functional.cross_entropy,
        batch_size=local.batch_size,
    )
    ends, models = run_all_to_all(parts, learner, job.topology, ticks=job.config.rounds)
    sent = torch.stack([parameters_to_vector(m.parameters()) for m in models]).detach()
    # gossipy averages at the start of a round, so the final average is still due.
    return ends, mix(sent, as_csr(job.topology.weights, sent.dtype))


class PeerDispatcher(DataDispatcher):
    """Gives each node a ``Peer`` as its training data, and no test set.

    gossipy would evaluate after every round, and copies a node's handler into every
    message. So the curve and the batch order stay with the ``Peer``.
    """

    def __init__(self, peers: list["Peer"]) -> None:
        self.peers, self.n = peers, len(peers)

    def __getitem__(self, idx: int) -> tuple["Peer", None]:
        return self.peers[idx], None

    def has_test(self) -> bool:
        return False


class PeerHandler(handler.WeightedTMH):
    """Takes a ``Peer``'s steps, since gossipy has no step counts and no schedules."""

    def _update(self, data: "Peer") -> None:
        data.round(self.model, self.optimizer)
        self.n_updates += 1


def train_peers(
    peers: list["Peer"], module: torch.nn.Module, topology: Topology
) -> list[torch.nn.Module]:
    """Train the peers of ``whole_job.py``; see ``others.unlearning_job``."""
    work, loss = peers[0].work, torch.nn.functional.cross_entropy
    learner = PeerHandler(
        Given(module), torch.optim.SGD, work.optimizer_options(), loss
    )
    # gossipy averages at the start of a tick, so the final average takes one more.
    ticks = len(work.rates) + 1
    return run_all_to_all(PeerDispatcher(peers), learner, topology, ticks=ticks)[1]
