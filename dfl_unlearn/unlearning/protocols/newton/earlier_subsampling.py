"""Where earlier releases took no subsampled Newton steps."""

from dfl_unlearn.unlearning.algorithm_release import (
    VERSION_0_4,
    active_release,
    uses_algorithms_of_0_3,
)

LEAST_ROWS_OF_0_4 = 10_000  # from which attempts of version 0.4.0 subsample


def release_solves_in_full(rows: int) -> bool:
    """Return whether the active release would not subsample so many samples."""
    if active_release() == VERSION_0_4 and rows < LEAST_ROWS_OF_0_4:
        return True
    return uses_algorithms_of_0_3()


def least_rows(earlier_steps: tuple[str, ...]) -> int:
    """Return the number of retained samples that these steps need for subsampling."""
    return LEAST_ROWS_OF_0_4 if "subsample_from_10000" in earlier_steps else 0
