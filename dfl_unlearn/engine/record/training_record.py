"""The training record: states, learning rates, gradient norms and dynamics."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.engine.record.plan import RecordPlan


@dataclass(frozen=True, kw_only=True)
class Dynamics:
    """The properties of the training iteration that influence bounds need.

    Attributes:
        form: ``atc`` (adapt, then combine), ``cta`` (combine the old models, then add
            the local update), ``gradient_tracking``, or another trainer's name for its
            form.
        local_steps: Gradient steps per round and peer, shape ``(N,)``.
        scale: Factor on each peer's objective, shape ``(N,)``; 0 for a peer that only
            relays.
        decay: The model's l2, which is part of each objective, so ``scale`` applies to
            it.
        weight_decay: The optimizer's weight decay, to which ``scale`` does not apply.
        momentum: Momentum of the local steps; 0 for plain descent.
        optimizer: Name of the local optimizer, e.g. ``sgd``.
        convex: Whether the data term is convex by the model's registered type.
        smoothness: Bound on the largest eigenvalue of a batch Hessian, including l2 but
            not weight decay; None if no bound is known.
        clip_norm: Per-sample clipping norm, or None.
        faulty: Whether faults were possible, so that a round may not have mixed by W.
        changing: Whether the topology was time-varying.
        uncovered: Description of any features of training that these fields do not
            cover. No bound applies to such a run.
    """

    form: str
    local_steps: NDArray[np.int64]
    scale: NDArray[np.float64]
    decay: float
    weight_decay: float = 0.0
    momentum: float
    convex: bool
    smoothness: Assumption | None
    clip_norm: float | None
    faulty: bool = False
    optimizer: str = "sgd"
    changing: bool = False
    uncovered: str = ""


class DeferredResidual(Mapping[int, float]):
    """The training residual of one round, computed when it is first read."""

    def __init__(self, done: int, measure: Callable[[], float]) -> None:
        """Keep the function that measures the residual after ``done`` rounds."""
        self._done, self._measure = done, measure
        self._value: float | None = None

    def __getitem__(self, done: int) -> float:
        """Return the residual."""
        if done not in self:
            raise KeyError(done)
        if self._value is None:
            self._value = self._measure()
        return self._value

    def __contains__(self, done: object) -> bool:
        """Return whether this is the round, without measuring."""
        return done == self._done

    def __iter__(self) -> Iterator[int]:
        """Yield the round."""
        yield self._done

    def __len__(self) -> int:
        """Return 1."""
        return 1


@dataclass(frozen=True, kw_only=True)
class TrainingRecord:
    """Everything recorded during one training run.

    Attributes:
        plan: What was to be recorded.
        dynamics: The training iteration.
        step_sizes: Learning rate of each round, shape ``(T,)``, float64.
        initial: State before round 1, shape ``(N, P)``, or None.
        checkpoints: Round number -> state **after** that many rounds, ``(N, P)``.
        gradient_norms: Norm of the batch gradient's data term, summed over the local
            steps of each round and peer; shape ``(T, N)``, float64, or None.
        training_residual: Round number -> gradient norm of the global objective at the
            mean of all models after that many rounds. It is measured at the end of
            training, before any request, by two all-reduces, so every peer knows that
            mean model from then on. For a nonconvex model it is computed on demand.
    """

    plan: RecordPlan
    dynamics: Dynamics
    step_sizes: NDArray[np.float64]
    initial: Tensor | None = None
    checkpoints: Mapping[int, Tensor] = field(default_factory=dict)
    gradient_norms: NDArray[np.float64] | None = None
    training_residual: Mapping[int, float] = field(default_factory=dict)

    def __repr__(self) -> str:
        """Return the number of rounds and the recorded parts."""
        parts = ", ".join(sorted(self.plan.parts)) or "nothing"
        return f"TrainingRecord({self.rounds} rounds: {parts})"

    @property
    def rounds(self) -> int:
        """Number of rounds T that the record covers."""
        return len(self.step_sizes)

    @property
    def nbytes(self) -> int:
        """Bytes held by checkpoints and norms."""
        states = sum(c.numel() * c.element_size() for c in self.checkpoints.values())
        norms = 0 if self.gradient_norms is None else self.gradient_norms.nbytes
        return states + norms
