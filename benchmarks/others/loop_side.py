"""The plain PyTorch baseline: a list of modules and a list of optimizers."""

import copy
import time
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from dfl_unlearn import LocalSteps, PeerData, Topology
from dfl_unlearn.engine.rounds.gossip_averaging import as_csr, mix_in_torch

if TYPE_CHECKING:
    from others.job import Job
    from others.unlearning_job import Peer


def epoch(
    module: nn.Module,
    optimizer: torch.optim.Optimizer,
    *,
    rows: tuple[Tensor, Tensor],
    batch_size: int,
    draws: torch.Generator,
) -> None:
    """Train for one shuffled epoch."""
    inputs, labels = rows
    for batch in torch.randperm(len(labels), generator=draws).split(batch_size):
        optimizer.zero_grad()
        nn.functional.cross_entropy(module(inputs[batch]), labels[batch]).backward()
        optimizer.step()


class Gossip:
    """Mixes the parameters of a list of modules with one sparse matrix product."""

    def __init__(self, modules: list[nn.Module], topology: Topology) -> None:
        self.modules = modules
        shape = len(modules), sum(p.numel() for p in modules[0].parameters())
        self.sent, self.params = torch.zeros(shape), torch.zeros(shape)
        self.weights = as_csr(topology.weights, torch.float32)

    @torch.no_grad()
    def send(self, peer: int) -> None:
        parts = [p.reshape(-1) for p in self.modules[peer].parameters()]
        torch.cat(parts, out=self.sent[peer])

    def average(self) -> None:
        mix_in_torch(self.sent, self.weights, self.params)
        for module, params in zip(self.modules, self.params, strict=True):
            nn.utils.vector_to_parameters(params, module.parameters())


class PlainLoop(Gossip):
    """Trains the peers sequentially for one epoch per round."""

    def __init__(
        self,
        modules: list[nn.Module],
        data: PeerData,
        topology: Topology,
        local: LocalSteps,
    ) -> None:
        super().__init__(modules, topology)
        self.batch_size = local.batch_size
        self.draws = torch.Generator().manual_seed(0)
        self.optimizers = [
            torch.optim.SGD(m.parameters(), lr=local.learning_rate) for m in modules
        ]
        self.rows = [(own.inputs, own.labels) for own in map(data.local, range(data.n))]

    def round(self) -> None:
        for i, module in enumerate(self.modules):
            epoch(
                module,
                self.optimizers[i],
                rows=self.rows[i],
                batch_size=self.batch_size,
                draws=self.draws,
            )
            self.send(i)
        self.average()


def race(job: "Job") -> tuple[list[float], Tensor]:
    """Train a job of ``peers.py``."""
    modules = [job.module() for _ in range(job.data.n)]
    loop, ends = PlainLoop(modules, job.data, job.topology, job.config.local), []
    for _ in range(job.config.rounds):
        loop.round()
        ends.append(time.perf_counter())
    return ends, loop.params


def train_peers(
    peers: list["Peer"], module: nn.Module, topology: Topology
) -> list[nn.Module]:
    """Train the peers of ``whole_job.py``; see ``others.unlearning_job``."""
    work, modules = peers[0].work, [copy.deepcopy(module) for _ in peers]
    options, gossip = work.optimizer_options(), Gossip(modules, topology)
    optimizers = [torch.optim.SGD(m.parameters(), **options) for m in modules]
    for _ in work.rates:
        for i, peer in enumerate(peers):
            peer.round(modules[i], optimizers[i])
            gossip.send(i)
        gossip.average()
    for i, peer in enumerate(peers):
        peer.round(modules[i], optimizers[i])
    return modules
