"""The certificate of a result that does not depend on the forget set."""

from functools import partial

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.accounting.certificate import Certificate, certify
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.unlearning.certificates.shared_assumptions import pre_request_exposure

certify_without_noise = partial(
    certify,
    group_size=None,
    epsilon=0.0,
    delta=0.0,
    sensitivity=0.0,
    bound="none",
    noise_std=0.0,
    accountant="none",
    exact=True,
)
"""``certify`` with the values that all exact certificates share."""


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
    return certify_without_noise(
        method=method,
        request_id=request.request_id,
        scope="joint",
        assumptions=assumptions,
        observers=("public",),
        exposure=(*pre_request_exposure(run, request), *exposure),
        notes=notes,
        adaptive=request.adaptive,
    )
