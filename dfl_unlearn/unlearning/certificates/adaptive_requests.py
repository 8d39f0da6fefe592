r"""Guarantees for adaptive requests, which may depend on released models.

A guarantee for a request fixed in advance does not cover one chosen after observing the
models (Gupta et al. 2021). It extends to adaptive requests if everything released
earlier was differentially private for each sample. Let P be everything released before
the request, with :math:`P(D) \approx_{(\epsilon_{pub}, \delta_S)} P(D \setminus S)` for
every possible forget set S. The release uses fresh noise and its sensitivity is within
the public bound for every P, so given any P = p it is (epsilon, delta)-close to the
release without S.

The choice of S is a function of P. On the event that S is chosen, P and the release
compose to :math:`\epsilon + \epsilon_{pub}`, but failure probabilities add up over all
sets that could have been chosen: :math:`\sum_S \delta_S` for P, and delta once for the
release, since the choices are mutually exclusive. Delta is therefore split among the
sets: a set of m out of R samples gets :math:`\delta / (m (m + 1) {R \choose m})`, and
the total is :math:`(\epsilon + \epsilon_{pub}, 2 \delta)`. The reverse direction holds
for each S separately (``docs/derivations.md`` D21).

On the dataset without S, every peer still divides by the number of samples it stored
with S, since the divisors of private training are public. Retraining is not covered:
coupled retraining reuses the randomness of training, so nothing in it is fresh given P.
"""

import math
from collections.abc import Sequence

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn._core.stats import round_up
from dfl_unlearn.accounting.certificate import PRIVATE_BEFORE
from dfl_unlearn.accounting.ledger.entries import EVERYONE
from dfl_unlearn.accounting.mechanisms import SampledGaussianMechanism
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.simulation.trained_run import TrainedRun


def adaptive_request_assumptions(
    run: TrainedRun,
    request: ResolvedRequest,
    *,
    epsilon: float,
    delta: float,
    disclosed: bool,
) -> list[Assumption]:
    """Return the assumption that extends a guarantee to a resolved adaptive request.

    The (epsilon, delta) release must use fresh noise; ``delta`` also composes the
    earlier releases. The assumption states the public and the total epsilon. The list
    is empty if the request is not adaptive, an earlier release was not private for
    every sample, the total is not finite, or the size of the forget set, on which the
    total depends, may not be ``disclosed``.
    """
    ledger = run.ledger
    if not request.adaptive or not disclosed or run.config.private is None:
        return []
    before = [entry for entry in ledger.entries if entry.noise_drawn]
    steps = sum(
        entry.mechanism.steps
        for entry in before
        if isinstance(entry.mechanism, SampledGaussianMechanism)
    )
    if (
        run.requests
        or run.imported
        or any(entry.owner != EVERYONE for entry in before)
        or steps < run.state.round
    ):
        return []
    size = request.size(run.data)
    each = math.exp(
        math.log(delta) - log_delta_split(int(run.data.retained.sum()), size)
    )
    if not each > 0:
        return []
    public = ledger.public_epsilon("public", each, group_size=size)
    if public is None or not public < math.inf:
        return []
    total = round_up(epsilon + public)
    return [
        Assumption(
            name=PRIVATE_BEFORE,
            value=public,
            source="proven",
            note="all of training was differentially private for each sample: "
            f"epsilon_public {round_up(public):g} for {size} of them, at delta "
            f"{delta:g} over all possible forget sets, so the request may depend "
            "on earlier releases; epsilon_total = epsilon + epsilon_public = "
            f"{total:g} at delta {2 * delta:g} covers everything observed before "
            "and after the request, relative to private training on the retain "
            "set with the original divisors",
        )
    ]


def log_delta_split(rows: int, size: int) -> float:
    """Return the log of the factor by which delta is split; see the module."""
    sets = math.lgamma(rows + 1) - math.lgamma(size + 1) - math.lgamma(rows - size + 1)
    return sets + math.log(size * (size + 1))


def total_privacy_loss(
    epsilon: float, delta: float, assumptions: Sequence[Assumption]
) -> tuple[float, float]:
    """Return the total (epsilon, delta), including earlier releases if adaptive."""
    for a in assumptions:
        if a.name == PRIVATE_BEFORE:
            return round_up(epsilon + float(a.value)), 2 * delta
    return epsilon, delta


def is_adaptive_not_covered_by_dp(
    request: ResolvedRequest, assumptions: Sequence[Assumption]
) -> bool:
    """Return whether the request is adaptive and private training does not cover it."""
    return request.adaptive and all(a.name != PRIVATE_BEFORE for a in assumptions)
