"""The work of ``whole_job.py`` for the other programs, apart from their gossip.

Each program supplies a function ``train_peers(peers, module, topology)``. It copies
``module`` for every peer, calls ``Peer.round`` once per round and once more after the
last mixing, and returns the peers' modules.
"""

import hashlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor, nn

from dfl_unlearn import PeerData, Topology

SETS = ("forget", "test", "retain")
Samples = tuple[np.ndarray, np.ndarray]
Tensors = tuple[Tensor, Tensor]


@dataclass(frozen=True, kw_only=True)
class Work:
    """What this package's run did, for the other programs to repeat.

    Attributes:
        first: Initial parameters of every peer, ``(P,)``.
        rates: Learning rate of each round.
        steps: Local steps per round.
        batch_size: Samples per step.
        momentum: Momentum of SGD.
        weight_decay: Weight decay of SGD, including the model's L2 term.
        forgotten: The peer whose data is forgotten; it still relays models.
        curve_rounds: Rounds after which every peer is evaluated.
        sets: Inputs and labels of each of ``SETS``, and of ``curve``, which replaces
            the test set at all points of the curve but the last.
    """

    first: np.ndarray
    rates: tuple[float, ...]
    steps: int
    batch_size: int
    momentum: float
    weight_decay: float
    forgotten: int
    curve_rounds: tuple[int, ...]
    sets: dict[str, Samples]

    def digest(self) -> str:
        """Return a hash of all fields."""
        plain = {k: v for k, v in vars(self).items() if k not in ("first", "sets")}
        digest = hashlib.sha256(repr(plain).encode() + self.first.tobytes())
        for inputs, labels in self.sets.values():
            digest.update(inputs.tobytes() + labels.tobytes())
        return digest.hexdigest()

    def optimizer_options(self) -> dict[str, float]:
        """Return the arguments of ``torch.optim.SGD``."""
        return {
            "lr": self.rates[0],
            "momentum": self.momentum,
            "weight_decay": self.weight_decay,
        }


def as_tensors(inputs: np.ndarray | Tensor, labels: np.ndarray | Tensor) -> Tensors:
    """Return uint8 images scaled to [0, 1], and their labels."""
    return torch.as_tensor(inputs).float().div_(255), torch.as_tensor(labels)


@torch.no_grad()
def accuracy(module: nn.Module, samples: Tensors) -> float:
    """Return a module's accuracy, in batches of the size that suits its layers."""
    size = 64 if any(isinstance(m, nn.Conv2d) for m in module.modules()) else 2000
    inputs, labels = samples
    found = torch.cat([module(batch).argmax(1) for batch in inputs.split(size)])
    return float((found == labels).double().mean())


class Peer:
    """One peer's local steps and its points of the test curve.

    Args:
        work: The settings.
        samples: The peer's training samples; None if it only relays.
        scale: Factor on the learning rate.
        tests: The samples to evaluate on, keyed by the number of completed rounds.
        seed: Seed of the batch order.
    """

    def __init__(
        self,
        work: Work,
        samples: Tensors | None,
        *,
        scale: float,
        tests: dict[int, Tensors],
        seed: int,
    ) -> None:
        self.work, self.scale, self.tests = work, scale, tests
        self.batches = None if samples is None else self._batches(samples, seed)
        self.done = 0
        self.curve: list[float] = []

    def _batches(self, samples: Tensors, seed: int) -> Iterator[Tensors]:
        (inputs, labels), size = samples, self.work.batch_size
        draws = torch.Generator().manual_seed(seed)
        while True:
            for batch in torch.randperm(len(labels), generator=draws).split(size):
                yield inputs.index_select(0, batch), labels.index_select(0, batch)

    def round(self, module: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        """Evaluate the mixed model if that is due, then take the next local steps."""
        if self.done in self.tests:
            self.curve.append(accuracy(module, self.tests[self.done]))
        if self.batches is not None and self.done < len(self.work.rates):
            optimizer.param_groups[0]["lr"] = self.scale * self.work.rates[self.done]
            for _ in range(self.work.steps):
                inputs, labels = next(self.batches)
                nn.functional.cross_entropy(module(inputs), labels).backward()
                optimizer.step()
                optimizer.zero_grad()
        self.done += 1


Train = Callable[[list[Peer], nn.Module, Topology], list[nn.Module]]


def train_forget_and_score(
    train: Train, work: Work, *, data: PeerData, topology: Topology, module: nn.Module
) -> tuple[dict[str, float], list[float]]:
    """Return the final scores and the test curve, both as means over the peers."""
    n = data.n
    own = [as_tensors(x.inputs, x.labels) for x in map(data.local, range(n))]
    sets = {name: as_tensors(*samples) for name, samples in work.sets.items()}
    *earlier, last = work.curve_rounds
    tests = dict.fromkeys(earlier, sets["curve"]) | {last: sets["test"]}
    peers = [Peer(work, own[i], scale=1, tests=tests, seed=i) for i in range(n)]
    before = train(peers, module, topology)
    curve = np.mean([peer.curve for peer in peers], axis=0).tolist()

    # The other peers take over the forgotten peer's weight in the objective.
    kept = [None if i == work.forgotten else own[i] for i in range(n)]
    peers = [Peer(work, kept[i], scale=n / (n - 1), tests={}, seed=i) for i in range(n)]
    retrained = train(peers, module, topology)

    scores = {"before test": curve[-1]}
    for row, modules in (("before", before), ("retrain", retrained)):
        for name in SETS:
            if (key := f"{row} {name}") not in scores:
                scores[key] = float(np.mean([accuracy(m, sets[name]) for m in modules]))
    return scores, curve
