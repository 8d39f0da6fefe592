"""The certificate of a result that does not depend on the forget set."""

from functools import partial

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.accounting.certificate import (
    EMPTY_POSITIONS,
    NEVER_HAD,
    Certificate,
    certify,
)
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.failures.absent_owners import uncovered_peers
from dfl_unlearn.engine.trained_run import TrainedRun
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
    reference: str | None = None,
    exposure: tuple[str, ...] = (),
    notes: tuple[str, ...] = (),
) -> Certificate:
    """Return an exact certificate; ``exposure`` is added to that of the run.

    ``reference`` is what the result equals; None is the run's training, repeated.
    """
    reference = reference or _repeated_training(run, request)
    return certify_without_noise(
        method=method,
        request_id=request.request_id,
        scope="joint",
        assumptions=assumptions,
        observers=("public",),
        exposure=(*pre_request_exposure(run, request), *exposure),
        notes=(f"the reference is {reference}", *notes),
        adaptive=request.adaptive,
    )


def keeps_divisors(run: TrainedRun, request: ForgetRequest) -> bool:
    """Return whether forgotten samples still count, as with a fixed divisor."""
    data = run.data.without(request)
    return bool((data.counted & ~data.keep).any())


def _repeated_training(run: TrainedRun, request: ForgetRequest) -> str:
    """Describe the run's training without the forget set.

    The stored samples, forgotten ones included, determine mini-batches, steps per epoch
    and the divisors of private training and of ``normalization="fixed"``. They also
    determine crops, flips, dropout masks, and how long an asynchronous step takes.
    """
    if uncovered_peers(run, request):
        return "the same training among the remaining peers, without the forget set"
    config = run.config
    as_if_never_stored = (
        config.local.batch_size is None
        and not (config.local.augmented or run.model.drops)
        and config.private is None
        and config.trainer.form != "events"
        and not keeps_divisors(run, request)
    )
    return NEVER_HAD if as_if_never_stored else EMPTY_POSITIONS
