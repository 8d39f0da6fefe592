"""Hyperparameters of rewind-to-delete, and their validation."""

from dataclasses import dataclass
from typing import Literal, get_args

from dfl_unlearn._core import validate
from dfl_unlearn.accounting.bounds.rewind_sensitivity import Regime, TrajectoryBound
from dfl_unlearn.accounting.gaussian import gaussian_noise_std
from dfl_unlearn.errors import InvalidHyperparameterError, InvalidPrivacyParameterError


@dataclass(frozen=True, kw_only=True)
class R2dHyperparameters:
    """The fields of ``R2d``, which documents them."""

    rewind: float = 0.5
    steps: int | None = None
    start: Literal["checkpoint", "proximal"] = "checkpoint"
    epsilon: float | None = 1.0
    delta: float = 1e-5
    noise_std: float | None = None
    bound: TrajectoryBound = "tight"
    regime: Literal[
        "auto", "nonconvex", "convex", "strongly_convex", "weakly_convex"
    ] = "auto"
    calibration: Literal["analytic", "classic"] = "analytic"
    smoothness: float | None = None
    gradient_bound: float | None = None
    strong_convexity: float | None = None
    safety: float | None = None
    start_error: float = 1e-6

    def __post_init__(self) -> None:
        """Validate the hyperparameters.

        Raises:
            InvalidHyperparameterError: If a value is out of range, or the published
                bound is combined with a convex regime.
        """
        wrong, private = InvalidHyperparameterError, InvalidPrivacyParameterError
        validate.number(rewind=self.rewind, at_least=0, at_most=1, error=wrong)
        if self.steps is not None:
            validate.integer(steps=self.steps, at_least=0, error=wrong)
        validate.one_of(("checkpoint", "proximal"), start=self.start)
        validate.number(delta=self.delta, above=0, below=1, error=private)
        validate.one_of(get_args(TrajectoryBound), bound=self.bound)
        validate.one_of(("auto", *get_args(Regime)), regime=self.regime)
        validate.one_of(("analytic", "classic"), calibration=self.calibration)
        if self.noise_std is not None:
            validate.number(noise_std=self.noise_std, above=0, error=private)
        if self.epsilon is not None:
            validate.number(epsilon=self.epsilon, above=0, error=private)
            if self.noise_std is None:  # rejects classic at epsilon >= 1
                gaussian_noise_std(self.epsilon, self.delta, 1.0, self.calibration)
        for name in ("smoothness", "gradient_bound", "strong_convexity"):
            if getattr(self, name) is not None:
                validate.number(error=wrong, at_least=0, **{name: getattr(self, name)})
        if self.safety is not None:
            validate.number(safety=self.safety, at_least=1, error=wrong)
        validate.number(start_error=self.start_error, above=0, error=wrong)
        if self.bound == "published" and self.regime not in ("auto", "nonconvex"):
            raise InvalidHyperparameterError(
                f"regime: must be 'auto' or 'nonconvex' with bound='published', got "
                f"{self.regime!r}; use bound='tight'"
            )
