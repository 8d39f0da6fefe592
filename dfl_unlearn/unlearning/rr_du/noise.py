"""Noise calibration for the token walk, at its start and at each visit.

If both have nonzero sensitivity, each gets half of the budget's mu^2. Secure noise is
calibrated by its Rényi divergence, which is at most that of continuous Gaussians, with
sensitivities that include rounding to the grid.
"""

import math

from dfl_unlearn.accounting.bounds.network import walk_rdp
from dfl_unlearn.accounting.gaussian import gaussian_noise_std
from dfl_unlearn.accounting.noise.release import GaussianRelease
from dfl_unlearn.accounting.rdp import DEFAULT_ORDERS, rdp_to_epsilon
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.errors import InvalidHyperparameterError
from dfl_unlearn.unlearning.rr_du.fields import RrDuFields
from dfl_unlearn.unlearning.rr_du.variants import Variant
from dfl_unlearn.unlearning.rr_du.walk import Route

_SAFE = 1 + 1e-9  # margin on the noise, since sums of squares may round down


def calibrate(
    variant: Variant,
    run: TrainedRun,
    route: Route,
    shift: float,
    sensitivity: float,
) -> tuple[GaussianRelease, GaussianRelease]:
    """Return the initial and per-visit releases, calibrated to public values."""
    protocol, visits = variant.protocol, len(route.visits) - 1
    if protocol.noise_mode == "secure":
        return _secure_noise(protocol, run.model.size, shift, sensitivity, visits)
    scale = gaussian_noise_std(protocol.epsilon, protocol.delta, 1.0) * _SAFE
    costly = sensitivity > 0 and visits > 0
    start, visit = variant.noise_stds(run, route, shift, sensitivity, scale)
    if protocol.segment_subsampling is not None and costly:
        visit = _hidden_noise(protocol, shift, start, sensitivity, visits)
    if protocol.release_noise_std is not None and protocol.certify == "retrain":
        start = protocol.release_noise_std
    if protocol.visit_noise_std is not None:
        visit = protocol.visit_noise_std
    return (
        GaussianRelease(sensitivity=shift, noise_std=start),
        GaussianRelease(
            sensitivity=sensitivity,
            noise_std=visit,
            rate=protocol.segment_subsampling or 1.0,
        ),
    )


def _secure_noise(
    protocol: RrDuFields, size: int, shift: float, sensitivity: float, visits: int
) -> tuple[GaussianRelease, GaussianRelease]:
    """Return the initial and per-visit releases on grids, calibrated by RDP."""
    scale = gaussian_noise_std(protocol.epsilon, protocol.delta, 1.0, "rdp") * _SAFE
    retrain = protocol.certify == "retrain"
    halves = math.sqrt(2) if retrain and sensitivity > 0 and visits > 0 else 1.0

    def release(
        sensitivity: float, given: float | None, multiplier: float
    ) -> GaussianRelease:
        if given is None:
            return GaussianRelease.on_grid(
                sensitivity=sensitivity, noise_multiplier=multiplier, coordinates=size
            )
        return GaussianRelease(sensitivity=sensitivity, noise_std=given, mode="secure")

    return (
        release(shift, protocol.release_noise_std if retrain else 0.0, scale * halves),
        release(
            sensitivity, protocol.visit_noise_std, scale * halves * math.sqrt(visits)
        ),
    )


def _hidden_noise(
    protocol: RrDuFields, shift: float, start: float, sensitivity: float, visits: int
) -> float:
    """Return the least noise of subsampled visits within the budget, rounded up."""
    rate = protocol.segment_subsampling
    assert rate is not None

    def spent(noise: float, visits: int) -> float:
        values = walk_rdp(
            DEFAULT_ORDERS,
            start_shift=shift,
            start_noise=start,
            visit_sensitivity=sensitivity,
            visit_noise=noise,
            visits=visits + 1,
            rate=rate,
        )
        return rdp_to_epsilon(DEFAULT_ORDERS, values, protocol.delta).epsilon

    def enough(noise: float) -> bool:
        return spent(noise, visits) <= protocol.epsilon

    least = spent(0.0, 0)
    if least >= protocol.epsilon:
        raise InvalidHyperparameterError(
            "segment_subsampling: must be None if RDP cannot prove the requested "
            f"epsilon, got {rate:g} with epsilon {protocol.epsilon:g}: the start "
            f"alone costs {least:.3g} at delta {protocol.delta:g}; raise epsilon or "
            "delta, or do not subsample visits"
        )
    low, high = 0.0, sensitivity
    while not enough(high):
        low, high = high, 2 * high
    while high - low > 1e-7 * high:
        middle = (low + high) / 2
        low, high = (low, middle) if enough(middle) else (middle, high)
    return high
