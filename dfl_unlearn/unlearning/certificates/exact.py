"""The certificate of a result that does not depend on the forget set."""

from functools import partial

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.accounting.certificate import Certificate, certify
from dfl_unlearn.accounting.references import EMPTY_POSITIONS, NEVER_HAD, NEW_BATCHES
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.simulation.trained_run import TrainedRun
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
    request: ResolvedRequest,
    *,
    method: str,
    assumptions: tuple[Assumption, ...],
    reference: str,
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
        reference=reference,
        notes=notes,
        adaptive=request.adaptive,
    )


def retain_set_only(note: str) -> Assumption:
    """Return the assumption that training reads no forget sample; ``note`` says why."""
    return Assumption(
        name="training data", value="retain set only", source="proven", note=note
    )


def keeps_divisors(run: TrainedRun, request: ResolvedRequest) -> bool:
    """Return whether forgotten samples still count, as with a fixed divisor."""
    data = run.data.without(request)
    return bool((data.counted & ~data.keep).any())


def keeps_positions(run: TrainedRun, request: ResolvedRequest) -> bool:
    """Return whether training depends on how many samples are stored, and where.

    The stored samples, forgotten ones included, determine mini-batches, steps per epoch
    and the divisors of private training and of ``normalization="fixed"``. They also
    determine crops, flips, dropout masks, and how long an asynchronous step takes.
    """
    config = run.config
    return bool(
        config.local.batch_size is not None
        or config.local.augmented
        or run.model.drops
        or config.private is not None
        or config.trainer.form == "events"
        or keeps_divisors(run, request)
    )


def repeated_training(
    run: TrainedRun, request: ResolvedRequest, *, coupled: bool = True
) -> str:
    """Return the reference of the run's training, repeated without the forget set."""
    if not keeps_positions(run, request):
        return NEVER_HAD
    reuses_batches = coupled and run.config.private is None
    return EMPTY_POSITIONS if reuses_batches else NEW_BATCHES
