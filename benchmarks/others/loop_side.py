"""Naive baseline: a list of modules and a list of torch optimizers."""

import time
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from dfl_unlearn import LocalSteps, PeerData, Topology
from dfl_unlearn.engine.rounds.gossip_averaging import as_csr, mix

if TYPE_CHECKING:
    from others.job import Job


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


class PlainLoop:
    """Trains the peers sequentially, and mixes with the engine's sparse product."""

    def __init__(
        self,
        modules: list[nn.Module],
        data: PeerData,
        topology: Topology,
        local: LocalSteps,
    ) -> None:
        self.modules, self.batch_size = modules, local.batch_size
        self.draws = torch.Generator().manual_seed(0)
        self.optimizers = [
            torch.optim.SGD(m.parameters(), lr=local.learning_rate) for m in modules
        ]
        self.rows = [(own.inputs, own.labels) for own in map(data.local, range(data.n))]
        size = sum(p.numel() for p in modules[0].parameters())
        self.sent, self.params = torch.zeros(data.n, size), torch.zeros(data.n, size)
        self.weights = as_csr(topology.weights, torch.float32)

    def round(self) -> None:
        for i, module in enumerate(self.modules):
            epoch(
                module,
                self.optimizers[i],
                rows=self.rows[i],
                batch_size=self.batch_size,
                draws=self.draws,
            )
            with torch.no_grad():
                parts = [p.reshape(-1) for p in module.parameters()]
                torch.cat(parts, out=self.sent[i])
        mix(self.sent, self.weights, out=self.params)
        for module, params in zip(self.modules, self.params, strict=True):
            nn.utils.vector_to_parameters(params, module.parameters())


def race(job: "Job") -> tuple[list[float], Tensor]:
    """Train a job of ``peers.py``."""
    modules = [job.module() for _ in range(job.data.n)]
    loop, ends = PlainLoop(modules, job.data, job.topology, job.config.local), []
    for _ in range(job.config.rounds):
        loop.round()
        ends.append(time.perf_counter())
    return ends, loop.params
