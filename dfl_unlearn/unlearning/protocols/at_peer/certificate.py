"""Certificate of a single-model method that is run within a network of peers."""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.accounting.certificate import Certificate, certify
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.certificates.shared_assumptions import (
    pre_request_exposure,
    release_recipients,
)

GOSSIP = "trajectory was gossip, not local gradient descent"


def certificate_in_network(
    run: TrainedRun,
    request: ResolvedRequest,
    certificates: Sequence[Certificate | None],
    violates: Sequence[tuple[str, str]],
    told: tuple[str, ...],
) -> Certificate | None:
    """Return the method's certificate for one peer, or ``heuristic`` for several.

    Return None unless every owner has a certificate.
    """
    claims = [claim for claim in certificates if claim is not None]
    if len(claims) < len(certificates):
        return None
    claim = claims[0]
    broken = []
    if run.topology.n > 1:
        broken.append((GOSSIP, f"{run.topology.n} peers"))
    broken += violates
    if not broken:
        return replace(claim, method="at-peer")
    # With several owners, report the weakest guarantee; all values are nominal.
    violated = [
        Assumption(
            name=name,
            value=value,
            source="proven",
            state="violated",
            note="the method's proof assumes a single model trained on local data",
        )
        for name, value in broken
    ]
    return certify(
        method="at-peer",
        request_id=request.request_id,
        group_size=claim.group_size,
        scope=claim.scope,
        epsilon=_largest((c.epsilon, c.nominal_epsilon) for c in claims),
        delta=_largest((c.delta, c.nominal_delta) for c in claims),
        sensitivity=claim.sensitivity,
        bound=claim.bound,
        noise_std=claim.noise_std,
        accountant=claim.accountant,
        assumptions=(*claim.assumptions, *violated),
        observers=release_recipients(run, request),
        exposure=(*claim.exposure, *pre_request_exposure(run, request), *told),
        covers=claim.covers,
        notes=claim.notes,
        reference=claim.reference,
        adaptive=request.adaptive,
    )


def _largest(pairs: Iterable[tuple[float | None, float | None]]) -> float | None:
    """Return the largest proven, or else nominal, value; None if a pair has neither."""
    values = [nominal if proven is None else proven for proven, nominal in pairs]
    stated = [value for value in values if value is not None]
    return max(stated) if len(stated) == len(values) else None
