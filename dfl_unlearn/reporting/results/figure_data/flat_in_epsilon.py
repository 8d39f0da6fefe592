"""The note on a protocol whose test score does not change with the noise of its ε."""

from collections.abc import Iterable, Iterator, Sequence

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.reporting.results.figure_data.sweep_data import (
    UTILITY,
    SummaryLine,
    common_name,
)
from dfl_unlearn.unlearning.summary.printed_names import with_method_names

_FLAT = 0.01  # the range of an accuracy, or of another score relative to its size


def flat_line_notes(curves: Iterable[Sequence[SummaryLine]]) -> Iterator[str]:
    """Yield a note per protocol; a curve has the points of one setting."""
    for name, own in grouped((common_name(curve), curve) for curve in curves).items():
        if flat := list(filter(_is_flat, own)):
            noise = max(point.claim.noise_std for curve in flat for point in curve)
            where = f" in {len(flat)} of {len(own)} settings" * (len(flat) < len(own))
            yield (
                f"{with_method_names(name)} is flat in ε{where}: its noise, with a "
                f"standard deviation of up to {noise:.2g}, gives the same score at "
                "every ε."
            )


def _is_flat(points: Sequence[SummaryLine]) -> bool:
    scores = [point.after.mean for point in points if point.after]
    noise = {point.claim.noise_std for point in points if point.after}
    if points[0].metric not in UTILITY or len(noise) < 2:
        return False
    scale = 1.0 if points[0].metric == "test-accuracy" else max(map(abs, scores))
    return max(scores) - min(scores) <= _FLAT * scale
