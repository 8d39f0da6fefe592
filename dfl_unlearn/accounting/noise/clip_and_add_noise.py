"""Clip a value, record its release in the ledger, and only then add noise.

The projection returns the resulting sensitivity, and no noise is drawn here without a
durable ledger entry.
"""

import math
from dataclasses import dataclass
from typing import get_args

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.deferred_flush import flush_now
from dfl_unlearn.accounting.ledger.entries import (
    LedgerEntry,
    NoiseMode,
    Observer,
    Scope,
)
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.accounting.mechanisms import (
    DiscreteGaussianMechanism,
    GaussianMechanism,
    Mechanism,
    check_scale,
)
from dfl_unlearn.accounting.noise.secure_noise import (
    MOST_STEPS_PER_STD,
    STEPS_PER_STD,
    discrete_gaussian_grid_noise,
    from_grid,
    grid_sensitivity,
    grid_spacing_for,
    to_grid,
)
from dfl_unlearn.errors import (
    InvalidPrivacyParameterError,
    InvalidTypeError,
    NumericalError,
)
from dfl_unlearn.rng import RngTree


def project_ball_(vector: Tensor, radius: float, centre: Tensor | None = None) -> float:
    """Project a vector ``(P,)`` onto a public ball, in place; no centre means 0.

    Returns:
        The resulting sensitivity: the largest distance between two projected vectors,
        which is twice the radius plus the rounding error of the dtype.

    Raises:
        NumericalError: If the vector or the centre is not finite.
    """
    validate.number(above=0, radius=radius)
    _check_float(vector=vector)
    middle = torch.zeros_like(vector) if centre is None else centre.to(vector)
    offset = vector.double() - middle.double()
    distance = float(torch.linalg.vector_norm(offset))
    reach = float(torch.linalg.vector_norm(middle.double())) + radius
    check_scale(distance=distance, reach=reach)
    # Bound on the total relative error of the norm, quotient and product.
    slack = (vector.numel() + 8) * 2.0**-53
    if distance * (1 + slack) > radius:
        shrink = min(1.0, radius / distance * (1 - 2 * slack))
        vector.copy_(middle.double() + offset * shrink)
    return 2 * (radius + torch.finfo(vector.dtype).eps * reach)


@dataclass(frozen=True, kw_only=True)
class GaussianRelease:
    """A Gaussian mechanism that writes a ledger entry before it adds noise.

    *Simulated* noise comes from the run's keyed generator, so anyone who knows the seed
    can reproduce it: right for a simulation, unsafe in a deployment. *Secure* noise
    comes from the operating system and, like the value it is added to, is exactly on a
    grid (see ``secure_noise``). A run with secure noise is not reproducible.

    Attributes:
        sensitivity: L2 sensitivity between a run that unlearned the forget set and one
            that never had it. It excludes rounding to the grid; the ledger entry
            includes both.
        noise_std: Standard deviation of the noise, in the value's units.
        mode: ``simulated`` or ``secure``.
        grid: Grid spacing in secure mode, a power of two of at most ``noise_std /
            1024``; None takes the largest.

    Example:
        >>> from dfl_unlearn import GaussianRelease
        >>> GaussianRelease(sensitivity=0.1, noise_std=0.5).shift(650)
        0.1
    """

    sensitivity: float
    noise_std: float
    mode: NoiseMode = "simulated"
    grid: float | None = None

    def __post_init__(self) -> None:
        """Check that the scales are valid and that the grid suits the noise."""
        check_scale(sensitivity=self.sensitivity, noise_std=self.noise_std)
        validate.one_of(get_args(NoiseMode), mode=self.mode)
        if self.grid is None:
            if self.mode == "secure" and self.noise_std > 0:
                object.__setattr__(self, "grid", grid_spacing_for(self.noise_std))
            return
        check_scale(grid=self.grid)
        least, most = STEPS_PER_STD * self.grid, MOST_STEPS_PER_STD * self.grid
        fits = self.mode == "secure" and least <= self.noise_std <= most
        if not fits or math.frexp(self.grid)[0] != 0.5:
            raise InvalidPrivacyParameterError(
                "grid: must be a power of two between 2**-40 and 2**-10 of the noise "
                f"in secure mode, None in simulated mode, got {self.grid!r} in "
                f"{self.mode} mode with noise_std {self.noise_std!r}"
            )

    @classmethod
    def on_grid(
        cls, *, sensitivity: float, noise_multiplier: float, coordinates: int
    ) -> GaussianRelease:
        """Return a secure release whose noise covers the rounding to its grid too.

        The grid is chosen for the noise that the sensitivity alone requires.

        ``sensitivity`` excludes rounding, and ``coordinates`` is the size of the value.
        If the sensitivity or the multiplier is 0, there is no noise and no grid.
        """
        if sensitivity * noise_multiplier == 0:
            return cls(sensitivity=sensitivity, noise_std=0.0, mode="secure")
        grid = grid_spacing_for(sensitivity * noise_multiplier)
        shift = grid_sensitivity(sensitivity, grid, coordinates)
        noise_std = math.nextafter(shift * noise_multiplier, math.inf)
        return cls(
            sensitivity=sensitivity, noise_std=noise_std, mode="secure", grid=grid
        )

    def shift(self, coordinates: int) -> float:
        """Return the sensitivity, including rounding ``coordinates`` to the grid."""
        if self.grid is None:
            return self.sensitivity
        return grid_sensitivity(self.sensitivity, self.grid, coordinates)

    def mechanism(self, coordinates: int) -> Mechanism:
        """Return the mechanism recorded for one release of ``coordinates`` elements.

        In secure mode its sensitivity includes the rounding.
        """
        if self.grid is not None:
            return DiscreteGaussianMechanism(
                noise_std=self.noise_std,
                grid=self.grid,
                sensitivity=self.shift(coordinates),
            )
        return GaussianMechanism(noise_std=self.noise_std, sensitivity=self.sensitivity)

    def __call__(
        self,
        value: Tensor,
        *,
        ledger: PrivacyLedger,
        request_id: str,
        owner: str | tuple[str, ...],
        observers: tuple[Observer, ...],
        rng: RngTree,
        group_size: int | None = None,
        scope: Scope = "joint",
        status: str = "",
        assumptions: tuple[str, ...] = (),
        round: int = 0,
    ) -> Tensor:
        """Return ``value`` plus fresh noise, shape, dtype and device unchanged.

        Each call is a new release with independent noise. The entries stay ``reserved``
        until the caller calls ``ledger.commit(request_id)`` after the last message.

        Args:
            value: The value to release, floating point, any shape.
            ledger: Receives a durable entry before any noise is drawn.
            request_id: The forget request.
            owner: Whose data it depends on, ``"peer:<i>"``; several owners get one
                entry each and share one draw, named after the first.
            observers: Who will receive it.
            rng: The run's random streams; unused for secure noise.
            group_size: Size of the forget set, or None if not disclosed.
            scope: Scope of the guarantee.
            status: Status of the associated certificate.
            assumptions: Assumptions of the sensitivity bound.
            round: Training round.

        Returns:
            The noisy value; noise and sum are float64, then cast. In secure mode the
            float64 sum is an exact multiple of the grid spacing; a cast to fewer bits
            is post-processing and may leave the grid.

        Raises:
            NumericalError: If the value is not finite or too large for the grid (no
                budget is spent then), or the sum overflows its dtype.
            InvalidPrivacyParameterError: If ``noise_std`` is 0 in secure mode.
        """
        _check_float(value=value)
        if not torch.isfinite(value).all():
            raise NumericalError(
                f"value: must be finite, got {int((~torch.isfinite(value)).sum())} "
                f"non-finite entries in the release for request {request_id}; nothing "
                "was charged or sent"
            )
        if self.mode == "secure" and self.grid is None:
            raise InvalidPrivacyParameterError(
                "noise_std: must be above 0 in secure mode, got 0; a value without "
                "noise is not a release"
            )
        steps = (
            None if self.grid is None else to_grid(_to_float64_array(value), self.grid)
        )
        entry = ledger.charge(
            request_id,
            owner,
            observers,
            self.mechanism(value.numel()),
            group_size=group_size,
            scope=scope,
            status=status,
            assumptions=assumptions,
            round=round,
        )
        outbox = ledger.outbox
        if outbox is not None and self.mode == "secure":
            sent = outbox.kept(entry)
            if sent is not None:  # sent by an interrupted attempt
                return sent.to(value)
        if self.grid is None or steps is None:
            noise = simulated_unit_noise(entry, tuple(value.shape), rng).to(
                value.device
            )
            noised = (value.double() + self.noise_std * noise).to(value)
        else:
            flush_now()  # a restarted sweep case would otherwise release again
            steps += discrete_gaussian_grid_noise(
                steps.shape, self.noise_std, self.grid
            )
            noised = torch.from_numpy(from_grid(steps, self.grid)).to(value)
        if not torch.isfinite(noised).all():
            raise NumericalError(
                f"value: must fit {value.dtype} with noise of std {self.noise_std:g}, "
                "got infinity; nothing was sent, but the budget is spent"
            )
        return noised if outbox is None else outbox.keep(entry, noised)


def simulated_unit_noise(
    entry: LedgerEntry, shape: tuple[int, ...], rng: RngTree
) -> Tensor:
    """Return the simulated noise of a release, of standard deviation 1.

    Whoever has ``rng`` can reproduce and subtract it, as tests and audits do.
    """
    return rng.normal(
        shape,
        "unlearn-noise",
        who=entry.noise_owner,
        request=entry.noise_request,
        round=entry.round,
        draw=entry.draw,
    )


def _to_float64_array(value: Tensor) -> NDArray[np.float64]:
    array: NDArray[np.float64] = value.detach().double().cpu().numpy()
    return array


def _check_float(**named: Tensor) -> None:
    for name, value in named.items():
        if not isinstance(value, Tensor) or not value.is_floating_point():
            kind = value.dtype if isinstance(value, Tensor) else type(value).__name__
            raise InvalidTypeError(
                f"{name}: must be a floating-point tensor, got {kind}; convert it first"
            )
