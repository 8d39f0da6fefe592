"""The subset of the test set on which the training curve is measured by default.

Between two evaluations a peer trains on a known number of samples. The curve uses an
eighth as many test samples, and at least ``LEAST``, evenly spaced by label. All peers
and all points share them, except the last point, which uses the whole test set.
"""

from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.subsampled_test_set import num_test_samples_used
from dfl_unlearn.engine.config import SimulationConfig

CURVE = "curve_test_samples"
"""Key in a run's arithmetic: the size of the subset. Absent if there is no subset."""

LEAST = 128
SMALL_TEST_SET = 500
"""Test sets up to this size are always used in full."""
_TRAINED_PER_TESTED = 8


def curve_subset_size(data: PeerData, config: SimulationConfig) -> int | None:
    """Return the size of the subset for a new run, or None to use all test samples.

    It depends neither on the number of rounds nor on forgotten samples, so extending or
    retraining a run keeps it. Early stopping compares points, and so uses all samples.
    """
    rows = num_test_samples_used(len(data.test), data.n)
    explicit = config.evaluate_rows is not None or config.patience is not None
    if explicit or not config.evaluate_every or rows <= SMALL_TEST_SET:
        return None
    if config.private is None:
        batch = data.sizes / config.local.batches(data.sizes).clip(min=1)
        per_round = config.local.per_round(data.sizes) * batch
    else:
        per_round = config.private.rate * data.sizes
    trained = float(per_round.mean()) * config.evaluate_every
    size = max(LEAST, round(trained / _TRAINED_PER_TESTED))
    return size if size < rows else None
