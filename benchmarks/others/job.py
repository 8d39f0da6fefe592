"""The training job shared by all sides of a comparison in ``peers.py``.

A side is a function of a ``Job``. It returns the time at the end of every round, and
the final parameters of all peers, ``(N, P)``.
"""

from dataclasses import dataclass

import engine
import torch
from torch import Tensor, nn

from dfl_unlearn import (
    FlatModel,
    LocalSteps,
    PeerData,
    SimulationConfig,
    Topology,
    load_topology,
)
from dfl_unlearn.rng import RngTree

TEST_ROWS = 1000


def module_of(name: str) -> nn.Module:
    """Return a module built from standard torch layers."""
    if name != "cnn":
        return engine.module_of("cnn" if name == "small-cnn" else name)
    return nn.Sequential(
        nn.Unflatten(1, (1, 28, 28)),
        *(nn.Conv2d(1, 16, 5), nn.MaxPool2d(2), nn.ReLU()),
        *(nn.Conv2d(16, 32, 5), nn.MaxPool2d(2), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(512, 88), nn.ReLU(), nn.Linear(88, 10)),
    )


def images(peers: int, rows: int) -> PeerData:
    """Return ten coarse 28 x 28 patterns, too noisy for any model to fit fully."""
    draws, count = torch.Generator().manual_seed(0), peers * rows + TEST_ROWS
    patterns = 0.25 * torch.randn(10, 1, 4, 4, generator=draws)
    patterns = nn.functional.interpolate(patterns, size=28).flatten(1)
    labels = torch.randint(10, (count,), generator=draws)
    inputs = torch.randn(count, 784, generator=draws).add_(patterns[labels])
    sizes = [rows] * peers + [TEST_ROWS]
    *own, test = zip(inputs.split(sizes), labels.split(sizes), strict=True)
    return PeerData.from_tensors(own, test)


@dataclass(frozen=True, kw_only=True)
class Job:
    """Data, topology, training and initial parameters ``(P,)`` of every side."""

    name: str
    data: PeerData
    topology: Topology
    model: FlatModel
    config: SimulationConfig
    first: Tensor

    @classmethod
    def of(
        cls, name: str, peers: int, *, rounds: int, rows: int = engine.SAMPLES
    ) -> Job:
        """Return the job of a model, which is the same in every process."""
        model = FlatModel.from_module(module_of(name), "cross-entropy", start="fresh")
        local = LocalSteps(epochs=1, batch_size=engine.BATCH, learning_rate=engine.RATE)
        return cls(
            name=name,
            data=images(peers, rows),
            topology=load_topology("random-regular", n=peers, degree=4),
            model=model,
            config=SimulationConfig.plain(rounds=rounds, local=local),
            first=model.init(RngTree(0)).float(),
        )

    def module(self) -> nn.Module:
        """Return a new module with the initial parameters."""
        module = module_of(self.name)
        module.load_state_dict(self.model.state_dict(self.first))
        return module

    def accuracy(self, params: Tensor) -> float:
        """Return the test accuracy of one model, ``(P,)``."""
        scores = self.model.predict_all(params[None], self.data.test.inputs)[0]
        return float((scores.argmax(1) == self.data.test.labels).double().mean())
