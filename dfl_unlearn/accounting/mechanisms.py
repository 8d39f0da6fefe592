"""Noise mechanisms and their neighbouring relations.

A mechanism describes a noisy release; ``rdp`` and ``gaussian`` compute its privacy
cost. Costs under different relations cannot be added, so every mechanism names its
relation:

===============  ==================================================  =================
relation         neighbours                                          sensitivity of a
                                                                     sum of samples
                                                                     clipped to C
===============  ==================================================  =================
``unlearn``      D with S unlearned; a run that never had S          the bound Delta(S)
``add_remove``   one sample, or one peer's data, added or removed    C
``replace_one``  one sample replaced                                 2 C
===============  ==================================================  =================
"""

import math
from dataclasses import dataclass
from typing import Any, Literal, get_args

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidPrivacyParameterError, NumericalError

Adjacency = Literal["unlearn", "add_remove", "replace_one"]
ADJACENCIES: tuple[Adjacency, ...] = get_args(Adjacency)


@dataclass(frozen=True, kw_only=True)
class GaussianMechanism:
    """A value of known L2 sensitivity, released with Gaussian noise of known scale.

    Attributes:
        noise_std: Standard deviation of the noise per coordinate, in the value's units;
            0 gives no privacy at all unless the sensitivity is 0 too.
        sensitivity: Largest L2 distance of the value between neighbouring datasets.
        adjacency: The neighbouring relation of the sensitivity.
    """

    noise_std: float
    sensitivity: float
    adjacency: Adjacency = "unlearn"

    def __post_init__(self) -> None:
        """Validate the parameters and the neighbouring relation."""
        check_scale(noise_std=self.noise_std, sensitivity=self.sensitivity)
        validate.one_of(ADJACENCIES, adjacency=self.adjacency)
        object.__setattr__(self, "noise_std", float(self.noise_std))
        object.__setattr__(self, "sensitivity", float(self.sensitivity))

    @property
    def mu(self) -> float:
        """Delta / sigma; 0 if the sensitivity is 0, else infinite without noise."""
        if self.sensitivity == 0:
            return 0.0
        return self.sensitivity / self.noise_std if self.noise_std else math.inf

    @property
    def noise_multiplier(self) -> float:
        """Noise std over sensitivity; infinite if the sensitivity is 0."""
        return self.noise_std / self.sensitivity if self.sensitivity else math.inf


@dataclass(frozen=True, kw_only=True)
class SampledGaussianMechanism:
    """One or more steps of the Poisson-subsampled Gaussian mechanism.

    The caller asserts that every sample entered every step independently with the same
    probability, that no observer saw the batches, and that noise was added in every
    step, including empty ones. Shuffled, fixed-size, weighted and shared batches get no
    amplification; account for them with ``rate=1``.

    Attributes:
        rate: Poisson sampling rate, in [0, 1].
        noise_multiplier: Noise std over sensitivity, at least 0; 0 gives no privacy.
        steps: Number of steps, at least 1, all with the same rate and noise.
        adjacency: The neighbouring relation of the sensitivity. The bound is not proven
            for ``replace_one``.
    """

    rate: float
    noise_multiplier: float
    steps: int = 1
    adjacency: Adjacency = "add_remove"

    def __post_init__(self) -> None:
        """Validate the parameters and the neighbouring relation."""
        wrong = InvalidPrivacyParameterError
        validate.number(error=wrong, at_least=0, at_most=1, rate=self.rate)
        check_scale(noise_multiplier=self.noise_multiplier)
        validate.integer(error=wrong, at_least=1, steps=self.steps)
        validate.one_of(("unlearn", "add_remove"), adjacency=self.adjacency)
        object.__setattr__(self, "rate", float(self.rate))
        object.__setattr__(self, "noise_multiplier", float(self.noise_multiplier))
        object.__setattr__(self, "steps", int(self.steps))

    @property
    def mu(self) -> float | None:
        """Gaussian-DP parameter of all steps; None if the rate is in (0, 1)."""
        if self.rate == 0:
            return 0.0
        if self.rate < 1:
            return None
        noise = self.noise_multiplier
        return (
            math.nextafter(math.sqrt(self.steps) / noise, math.inf)
            if noise
            else math.inf
        )


@dataclass(frozen=True, kw_only=True)
class DiscreteGaussianMechanism:
    """A value on a grid, released with discrete Gaussian noise on the same grid.

    Attributes:
        noise_std: Scale parameter of the noise in the value's units, which is
            ``noise_std / grid`` in grid steps. The actual standard deviation is
            slightly smaller.
        grid: Grid spacing, a power of two.
        sensitivity: Largest L2 distance *between the rounded values* of neighbouring
            datasets: that of the real values plus ``grid * sqrt(P)`` for P rounded
            coordinates. The caller must include this term.
        adjacency: The neighbouring relation of the sensitivity.
    """

    noise_std: float
    grid: float
    sensitivity: float
    adjacency: Adjacency = "unlearn"

    def __post_init__(self) -> None:
        """Validate the parameters and the neighbouring relation."""
        check_scale(
            noise_std=self.noise_std, sensitivity=self.sensitivity, grid=self.grid
        )
        if math.frexp(self.grid)[0] != 0.5:
            raise InvalidPrivacyParameterError(
                f"grid: must be a power of two, got {self.grid!r}; only then are sums "
                "on the grid exact"
            )
        validate.one_of(ADJACENCIES, adjacency=self.adjacency)
        for name in ("noise_std", "grid", "sensitivity"):
            object.__setattr__(self, name, float(getattr(self, name)))

    @property
    def rho(self) -> float:
        """The zCDP parameter, Delta^2 / (2 sigma^2)."""
        return 0.5 / self.noise_multiplier**2 if self.noise_multiplier else math.inf

    @property
    def noise_multiplier(self) -> float:
        """Noise std over sensitivity; infinite if the sensitivity is 0."""
        return self.noise_std / self.sensitivity if self.sensitivity else math.inf


type Mechanism = (
    GaussianMechanism | SampledGaussianMechanism | DiscreteGaussianMechanism
)


def next_float_up(value: float) -> float:
    """Return the next larger float, which covers the rounding of one operation."""
    return math.nextafter(value, math.inf)


def check_scale(**named: Any) -> None:
    """Check that each named noise scale or sensitivity is finite and not negative.

    Raises:
        NumericalError: If a value is NaN or infinite.
    """
    for name, value in named.items():
        validate.of_type((int, float), **{name: value})
        if not math.isfinite(value):
            raise NumericalError(
                f"{name}: must be finite, got {value!r}; nothing was sent, check "
                "where the preceding computation diverged"
            )
        validate.number(error=InvalidPrivacyParameterError, at_least=0, **{name: value})
