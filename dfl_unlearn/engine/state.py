"""The stacked state of all peers."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from dfl_unlearn._core.arrays import allocate_uninitialized

_AT_ONCE = 2**20  # parameters averaged together; fits in cache as float64
_PEERS = 64


@dataclass(frozen=True, kw_only=True)
class PeerState:
    """The parameters of all peers, one row per peer; treat it as read-only.

    Attributes:
        params: Stacked flat parameters, shape ``(N, P)``.
        slots: Additional per-peer state by name, e.g. ``momentum``, each ``(N, P)``.
        round: Number of rounds completed.

    Example:
        >>> import torch
        >>> from dfl_unlearn import PeerState
        >>> state = PeerState(params=torch.tensor([[0.0, 2.0], [2.0, 4.0]]))
        >>> state.n, state.mean().tolist(), state.consensus_distance()
        (2, [1.0, 3.0], 2.0)
    """

    params: Tensor
    slots: Mapping[str, Tensor] = field(default_factory=dict)
    round: int = 0

    def __repr__(self) -> str:
        """Return the shape and round, without the values."""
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
        # Reuse one buffer: page faults in new ones take ten times as long as the sums.
        wide = self.params.new_empty(columns[0].numel(), dtype=torch.float64)
        return torch.cat(
            [wide[: c.numel()].view(c.shape).copy_(c).mean(0) for c in columns]
        )

    def without(self, left: Sequence[int]) -> PeerState:
        """Return the state with departed peers' rows replaced by the others' average.

        Returns:
            A state that retains nothing from those rows; its mean over all rows equals
            that over the remaining peers.
        """
        if not left:
            return self
        others = self._remaining_peers(left)

        def filled(rows: Tensor) -> Tensor:
            rows = rows.clone()
            rows[list(left)] = rows[others].double().mean(0).to(rows.dtype)
            return rows

        slots = {name: filled(rows) for name, rows in self.slots.items()}
        return PeerState(params=filled(self.params), slots=slots, round=self.round)

    def _remaining_peers(self, left: Sequence[int]) -> list[int]:
        return sorted(set(range(self.n)).difference(left))

    def consensus_distance(self, left: Sequence[int] = ()) -> float:
        """Return the mean squared distance to the average, excluding departed peers."""
        if left:
            others = PeerState(params=self.params[self._remaining_peers(left)])
            return others.consensus_distance()
        total = 0.0
        mean = self.mean()
        shape = min(_PEERS, self.n), len(mean)
        away = allocate_uninitialized(shape, mean.dtype, mean.device)
        for rows in self.params.split(_PEERS):
            some = away[: len(rows)].copy_(rows).sub_(mean)  # mixed dtypes are slow
            total += float(some.square_().sum())
        return total / self.n
