"""Conditions for privacy amplification by subsampling.

Subsampling reduces the privacy cost only under conditions that cannot be inferred from
the parameters. The caller must state them, and an error is raised if one is not met:
shuffled, fixed-size and weighted batches are accounted without amplification.
"""

from typing import Literal, get_args

from dfl_unlearn._core import validate
from dfl_unlearn.accounting.mechanisms import Adjacency, SampledGaussianMechanism
from dfl_unlearn.errors import SubsamplingAssumptionError

Sampling = Literal["poisson", "shuffled", "fixed_size", "weighted"]
SAMPLINGS: tuple[Sampling, ...] = get_args(Sampling)

_WHY = {
    "shuffled": "batches of a shuffled epoch depend on each other",
    "fixed_size": "in a batch of fixed size, samples are not drawn independently",
    "weighted": "samples with large weights are drawn far more often than the rate",
}
_SEEN = "an observer of a batch knows whether the sample is in it"
_SILENT = "steps without noise reveal that the batch was empty"
_TOGETHER = "a sample in a shared batch is in all of its uses, so costs do not add up"


def sampled_gaussian(
    *,
    rate: float,
    noise_multiplier: float,
    steps: int = 1,
    sampling: Sampling,
    batches_hidden: bool,
    noise_every_step: bool,
    batches_shared: bool = False,
    adjacency: Adjacency = "add_remove",
) -> SampledGaussianMechanism:
    """Return a Poisson-subsampled Gaussian mechanism if its conditions are met.

    An empty batch is a valid step: it adds noise and spends budget like any other. The
    caller's statements about sampling and noise are trusted; they cannot be checked
    here.

    Args:
        rate: Probability that a sample enters a step, in [0, 1].
        noise_multiplier: Noise std over sensitivity, at least 0.
        steps: Number of steps, at least 1, empty ones included.
        sampling: How a batch is drawn; ``poisson`` includes every sample independently
            in every step.
        batches_hidden: Whether the batches are hidden from all observers.
        noise_every_step: Whether noise is added in every step that a sample could have
            entered, including empty ones.
        batches_shared: Whether several peers or steps share one batch or one sampling
            decision.
        adjacency: ``add_remove``, or ``unlearn`` where the reference is the same steps
            without the data.

    Returns:
        The mechanism, for ``PrivacyLedger.charge``.

    Raises:
        SubsamplingAssumptionError: If a condition does not hold.
        InvalidArgumentError: If a number or a name is outside what is allowed.

    Example:
        >>> facts = {"batches_hidden": True, "noise_every_step": True}
        >>> sampled_gaussian(
        ...     rate=0.1, noise_multiplier=2.0, steps=50, sampling="poisson", **facts
        ... ).steps
        50
    """
    validate.one_of(SAMPLINGS, sampling=sampling)
    validate.of_type(
        bool,
        batches_hidden=batches_hidden,
        noise_every_step=noise_every_step,
        batches_shared=batches_shared,
    )
    for name, got, needed, why in (
        ("sampling", sampling, "poisson", _WHY.get(sampling, "")),
        ("batches_hidden", batches_hidden, True, _SEEN),
        ("noise_every_step", noise_every_step, True, _SILENT),
        ("batches_shared", batches_shared, False, _TOGETHER),
    ):
        if got != needed:
            raise SubsamplingAssumptionError(
                f"{name}: must be {needed!r} for amplification by subsampling, got "
                f"{got!r}; {why}. Account for the steps with rate=1, or use Poisson "
                "sampling with hidden batches"
            )
    return SampledGaussianMechanism(
        rate=rate, noise_multiplier=noise_multiplier, steps=steps, adjacency=adjacency
    )
