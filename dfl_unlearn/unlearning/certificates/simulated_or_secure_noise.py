"""Simulated and secure noise: their assumptions, and the rule against mixing them."""

import math

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.accounting.noise.clip_and_add_noise import GaussianRelease
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.errors import InsecureNoiseError
from dfl_unlearn.simulation.exported_models import requests_with_seeded_noise
from dfl_unlearn.simulation.trained_run import TrainedRun

NOT_REPEATABLE = (
    "the noise came from the operating system: this outcome cannot be reproduced, "
    "even with the same seed"
)
"""Note of every outcome with secure noise."""


def secure_noise_assumptions(
    release: GaussianRelease, coordinates: int, *, of: str
) -> list[Assumption]:
    """Return the grid assumption of a secure release; empty for simulated noise."""
    if release.grid is None:
        return []
    shift = release.shift(coordinates)
    return [
        Assumption(
            name=f"grid of {of}",
            value=release.grid,
            source="proven",
            note=f"2**{math.frexp(release.grid)[1] - 1}; value and noise are exact "
            f"integer multiples of it; rounding {coordinates} numbers to it "
            f"raises the sensitivity from {release.sensitivity:.6g} to {shift:.6g}",
        )
    ]


def reject_secure_after_seeded(run: TrainedRun, request: ResolvedRequest) -> None:
    """Reject secure noise after noise that can be recomputed from the seed."""
    prior = requests_with_seeded_noise(run, run.ledger)
    if prior:
        raise InsecureNoiseError(
            f"noise_mode: must be 'simulated' for request {request.request_id}, got "
            f"'secure' after {len(prior)} with simulated noise ({prior[0]}), "
            "which can be recomputed from the stated seed; nothing was sent: train "
            "without a seed, or use secure noise from the first request"
        )
