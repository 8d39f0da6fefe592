"""Simulated and secure noise: their assumptions, and the rule against mixing them."""

import math

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.accounting.certified_release import is_without_noise
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.accounting.noise.clip_and_add_noise import GaussianRelease
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.errors import InsecureNoiseError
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


def requests_with_seeded_noise(
    run: TrainedRun, ledger: PrivacyLedger
) -> tuple[str, ...]:
    """Return the requests, and private training, whose noise a stated seed repeats.

    ``ledger`` is that of the run, or of an attempt on it.
    """
    issued = filter(None, (past.certificate for past in run.carried_out))
    found = [claim.request_id for claim in issued if claim.has_seeded_noise]
    if run.rng.secret is None:
        drawn = (x for x in ledger.entries if x.noise_drawn and not is_without_noise(x))
        found += [x.request_id for x in drawn if x.noise_mode == "simulated"]
    return tuple(dict.fromkeys(found))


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
