"""A trainer's view of a chunk of peers: their state and their local work."""

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core.array_types import Index
from dfl_unlearn._core.arrays import (
    as_native,
    index_to_slice,
    put_rows,
    take_rows,
    to_device,
)
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.engine.rounds.local_training import LocalTraining
from dfl_unlearn.engine.rounds.optimizer_options import optimizer_state_names
from dfl_unlearn.engine.trainers.interface import Report, Rows
from dfl_unlearn.errors import InvalidArgumentError


def torch_optimizer_state_names(local: LocalSteps) -> dict[str, bool]:
    """Return the state names of a torch optimizer; see ``optimizer_state_names``."""
    return optimizer_state_names(
        local.optimizer, local.optimizer_options, local.weight_decay
    )


def local_step_state_names(local: LocalSteps) -> tuple[str, ...]:
    """Return the names of the optimizer state that local steps update."""
    momentum = ("momentum",) if local.momentum > 0 else ()
    return (*momentum, *torch_optimizer_state_names(local))


def restoring_idle_rows(
    arrays: Iterable[Tensor], idle: Index | None
) -> AbstractContextManager[None]:
    """Undo all changes to the rows of peers that are idle in this round."""
    return nullcontext() if idle is None else _restoring_rows(arrays, idle)


@contextmanager
def _restoring_rows(arrays: Iterable[Tensor], idle: Index) -> Iterator[None]:
    places = [(rows, to_device(idle, rows.device)) for rows in arrays]
    saved = [(rows, which, rows[which]) for rows, which in places]
    yield
    for rows, which, values in saved:
        rows[which] = values


def row_range(rows: Tensor, part: slice) -> Tensor:
    """Return ``rows[part]``; a view of all rows would slow a small round down."""
    return rows if part.stop - part.start == rows.shape[0] else rows[part]


class ChunkPlaces(NamedTuple):
    """A chunk's positions among a shard's held rows and among its own.

    Each is a slice if the positions are contiguous and suitably aligned.
    """

    held: Index | slice
    own: Index | slice

    @classmethod
    def of(cls, chunk: Index, places: Index, alignment: int) -> ChunkPlaces:
        """Locate a chunk, given the positions of the own rows among the held ones.

        ``alignment`` is ``Placement.row_alignment``.
        """
        held, own = (
            rows if rows[0] % alignment else index_to_slice(rows) or rows
            for rows in (places[chunk], chunk)
        )
        return cls(held, own)


class ChunkRows:
    """A chunk's state by name: views if its rows are contiguous, else copies."""

    def __init__(
        self, state: dict[str, Tensor], kept: dict[str, Tensor], places: ChunkPlaces
    ) -> None:
        """Index the held rows of mixed tensors and the local rows of the others."""
        self._state, self._kept, self._places = state, kept, places
        self._taken: dict[str, Tensor] = {}

    def __getitem__(self, name: str) -> Tensor:
        """Return ``params`` or a slot."""
        if name not in self._taken:
            whole, index = self._locate(name)
            if isinstance(index, slice):
                self._taken[name] = row_range(whole, index)
            else:
                self._taken[name] = take_rows(whole, index)
        return self._taken[name]

    def __setitem__(self, name: str, value: Tensor) -> None:
        """Accept the result of an operation in place, such as ``-=``."""
        if value is not self[name]:  # a copy would change the views taken before
            raise InvalidArgumentError(
                f"rows[{name!r}]: must be changed in place, got another "
                f"{type(value).__name__}; write rows[{name!r}].copy_(value)"
            )

    def write_back(self) -> None:
        """Write any copied rows back to the state."""
        for name, rows in self._taken.items():
            whole, index = self._locate(name)
            if not isinstance(index, slice):
                put_rows(whole, index, rows)

    def _locate(self, name: str) -> tuple[Tensor, Index | slice]:
        if name in self._state:
            return self._state[name], self._places.held
        return self._kept[name], self._places.own


@dataclass(frozen=True)
class ChunkExecutor:
    """The local work of one chunk; implements ``ChunkWork``.

    ``work`` covers the entire shard, and ``chunk`` holds shard-local peer indices. The
    work of the peers at the positions ``idle`` of the chunk is discarded, but their
    losses are reported. The peers marked in ``skipped`` take no local steps and report
    no loss.
    """

    work: LocalTraining
    chunk: Index
    idle: Index | None = None
    skipped: NDArray[np.bool_] | None = None

    @property
    def config(self) -> SimulationConfig:
        """The run's settings."""
        return self.work.config

    @property
    def peers(self) -> Index:
        """The peers' global indices."""
        return self.work.numbers(self.chunk)

    def draws(self, t: int, draw: int = 0) -> list[np.random.Generator]:
        """Return every peer's random generator for a round."""
        return self.work.draws(t, self.chunk, draw)

    def participants(self, t: int) -> NDArray[np.bool_]:
        """Return the mask of all peers that train in round t."""
        return self.work.participants(t)

    def without(self, idle: NDArray[np.bool_]) -> ChunkExecutor:
        """Return this work, with no effect at the marked peers."""
        if not idle.any():
            return self
        return replace(
            self, skipped=idle if self.skipped is None else idle | self.skipped
        )

    @property
    def _discarded(self) -> Index | None:
        """The positions of the idle and the skipped peers."""
        if self.skipped is None:
            return self.idle
        places = np.flatnonzero(self.skipped)
        return places if self.idle is None else np.union1d(self.idle, places)

    def steps(self, t: int, params: Tensor, rows: Rows) -> Report:
        """Take the local steps of round t in place."""
        if self.skipped is None:
            return self._steps(t, params, rows)
        if self.skipped.all():
            blank = torch.zeros(
                2, len(params), dtype=torch.float64, device=params.device
            )
            report = Report(*as_native(blank))
        else:
            report = self._steps(t, params, rows)
        skipped = to_device(self.skipped, params.device)
        for values, nothing in ((report.loss, np.nan), (report.norms, 0.0)):
            # As a tensor, an array shares its memory.
            torch.as_tensor(values).masked_fill_(skipped, nothing)
        return report

    def sampled_steps(self, t: int, params: Tensor, rows: Rows) -> Report:
        """Take the steps of round t at its participants, and scale their updates."""
        sampled, weights = self.participants(t), self.work.weights
        own, factor = sampled[self.peers], weights.sampling_factor(sampled)
        work = self.without(~own)
        if factor == 1:
            return work.steps(t, params, rows)
        places = to_device(np.flatnonzero(own), params.device)
        start = params.index_select(0, places)
        report = work.steps(t, params, rows)
        trained = params.index_select(0, places)
        with weights.keeping_unscaled_entries(trained):
            trained.sub_(start).mul_(factor).add_(start)
        params[places] = trained
        return report

    def _steps(self, t: int, params: Tensor, rows: Rows) -> Report:
        local, work, skipped = self.config.local, self.work, self.skipped
        state = {name: rows[name] for name in local_step_state_names(local)}
        undone = self.idle if skipped is None or work.skips_idle else self._discarded
        if local.reset_optimizer:  # the slots stay zero, which is a new optimizer
            state = {name: slot.zero_().clone() for name, slot in state.items()}
        with restoring_idle_rows((params, *state.values()), undone):
            if local.optimizer != "sgd":
                told = work.torch_optimizer_round(t, self.chunk, params, state, skipped)
            else:
                told = work.round(t, self.chunk, params, state.get("momentum"), skipped)
        return Report(*told)

    def gradient(self, t: int, params: Tensor) -> tuple[Tensor, Report]:
        """Return the gradients of the objectives on the batch of round t."""
        idle = self._discarded
        with restoring_idle_rows((params,), idle):
            gradient, loss, norms = self.work.gradient(t, self.chunk, params)
        if idle is not None:
            gradient.index_fill_(0, to_device(idle, gradient.device), 0.0)
        return gradient, Report(loss, norms)

    def dp_sgd_step(self, t: int, params: Tensor) -> Report:
        """Take the private step of round t in place."""
        with restoring_idle_rows((params,), self._discarded):
            return Report(*self.work.dp_sgd_round(t, self.chunk, params))

    def rate(self, t: int) -> float:
        """Return the learning rate of round t; infinity if it overflows the dtype."""
        rate = self.config.local.rate(t, self.config.rounds)
        # PyTorch rejects such a factor, whereas infinity is reported as divergence.
        return rate if rate <= torch.finfo(self.config.torch_dtype).max else torch.inf
