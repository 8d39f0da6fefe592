"""The stacked state of all peers."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

_AT_ONCE = 2**20  # parameters that are averaged together: float64 fits a cache
_PEERS = 64


@dataclass(frozen=True, kw_only=True)
class PeerState:
    """Parameters of every peer, one row each; readers never write to it.

    Attributes:
        params: Stacked flat parameters, shape ``(N, P)``.
        slots: Extra per-peer vectors by name, e.g. ``momentum``, each ``(N, P)``.
        round: Number of rounds that led here.
    """

    params: Tensor
    slots: Mapping[str, Tensor] = field(default_factory=dict)
    round: int = 0

    def __repr__(self) -> str:
        """Return sizes and round; the numbers are in ``params``."""
        shape = " x ".join(map(str, self.params.shape))
        slots = f", slots {', '.join(self.slots)}" if self.slots else ""
        return f"PeerState(params {shape}, round {self.round}{slots})"

    @property
    def n(self) -> int:
        """Number of peers N."""
        return int(self.params.shape[0])

    def mean(self) -> Tensor:
        """Return the average of all peers' parameters, ``(P,)`` float64."""
        columns = self.params.split(max(64, _AT_ONCE // self.n), dim=1)
        if self.params.dtype == torch.float64 or not self.params.is_contiguous():
            return torch.cat([some.double().mean(0) for some in columns])
        # One buffer for all: the pages of new ones take ten times as long as the sums.
        wide = self.params.new_empty(columns[0].numel(), dtype=torch.float64)
        return torch.cat(
            [wide[: c.numel()].view(c.shape).copy_(c).mean(0) for c in columns]
        )

    def without(self, left: Sequence[int]) -> "PeerState":
        """Return the state with the others' average in the rows of peers that left.

        Nothing of their own stays, and the average of all rows is that of the others.
        """
        if not left:
            return self
        others = self._others(left)

        def filled(rows: Tensor) -> Tensor:
            rows = rows.clone()
            rows[list(left)] = rows[others].double().mean(0).to(rows.dtype)
            return rows

        slots = {name: filled(rows) for name, rows in self.slots.items()}
        return PeerState(params=filled(self.params), slots=slots, round=self.round)

    def _others(self, left: Sequence[int]) -> list[int]:
        return sorted(set(range(self.n)).difference(left))

    def consensus_distance(self, left: Sequence[int] = ()) -> float:
        """Return the mean squared distance to the average, without peers that left."""
        if left:
            others = PeerState(params=self.params[self._others(left)])
            return others.consensus_distance()
        total = 0.0
        mean = self.mean()
        away = mean.new_empty(_PEERS, len(mean))
        for rows in self.params.split(_PEERS):
            some = torch.sub(rows, mean, out=away[: len(rows)])
            total += float(some.square_().sum())
        return total / self.n
