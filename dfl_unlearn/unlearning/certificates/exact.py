"""The certificate of a result that does not depend on the forget set."""

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.accounting.certificate import Certificate, certify
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.unlearning.certificates.shared_assumptions import exposure_of


def certify_exact(
    run: TrainedRun,
    request: ForgetRequest,
    *,
    method: str,
    assumptions: tuple[Assumption, ...],
    exposure: tuple[str, ...] = (),
    notes: tuple[str, ...] = (),
) -> Certificate:
    """Return an exact certificate; ``exposure`` is added to that of the run."""
    return certify(
        method=method,
        request_id=request.request_id,
        group_size=None,
        scope="joint",
        epsilon=0.0,
        delta=0.0,
        sensitivity=0.0,
        bound="none",
        noise_std=0.0,
        accountant="none",
        assumptions=assumptions,
        observers=("public",),
        exposure=(*exposure_of(run, request), *exposure),
        notes=notes,
        adaptive=request.adaptive,
        exact=True,
    )
