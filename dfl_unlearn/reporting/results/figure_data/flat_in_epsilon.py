"""Why a protocol's test score does not change with epsilon in a sweep."""

import math
from collections import Counter
from collections.abc import Iterable, Sequence

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.reporting.results.figure_data.sweep_axis_labels import varies_epsilon
from dfl_unlearn.reporting.results.figure_data.sweep_data import (
    BASELINES,
    UTILITY,
    SummaryLine,
    SweepLines,
    common_name,
)
from dfl_unlearn.reporting.results.figure_data.sweep_privacy_utility import (
    panels_with_epsilon,
    utility_vs_epsilon_panels,
)
from dfl_unlearn.unlearning.summary.printed_names import with_method_names

_FLAT = 0.01  # the range of an accuracy, or of another score relative to its size
_RUINED = 0.3  # of the original and the retrained accuracy
_RELEARNING = ("rr-du", "noisy-fine-tune")


def sweep_notes(sweep: SweepLines) -> list[str]:
    """Explain the flat lines of a sweep over epsilon; [] for any other sweep."""
    others = [k for k, axis in enumerate(sweep.axes) if not varies_epsilon(axis)]
    if len(others) == len(sweep.axes):  # an axis of whole protocols may still vary it
        panels = panels_with_epsilon(utility_vs_epsilon_panels(sweep))
        return flat_line_notes(c for p in panels for c in p.lines_by_protocol.values())
    curves = grouped(((x.values_on(others), x.group[1:]), x) for x in sweep.utility)
    return flat_line_notes(points for points in curves.values() if len(points) > 1)


def flat_line_notes(curves: Iterable[Sequence[SummaryLine]]) -> list[str]:
    """Return a note per protocol and reason; a curve has the points of one setting."""
    flat: dict[tuple[str, str], list[Sequence[SummaryLine]]] = {}
    settings = Counter[str]()
    for points in curves:
        protocol = common_name(points)
        settings[protocol] += 1
        if reason := _reason(points):
            flat.setdefault((protocol, reason), []).append(points)
    notes = []
    for (protocol, reason), own in flat.items():
        noise = max(point.claim.noise_std for points in own for point in points)
        where = ""
        if len(own) < settings[protocol]:
            where = f" in {len(own)} of {settings[protocol]} settings"
        name = with_method_names(protocol)
        notes.append(f"{name} is flat in ε{where}: {reason.format(noise=noise)}.")
    return notes


def _reason(points: Sequence[SummaryLine]) -> str:
    """Return why a curve is flat, with a field for the noise; "" if it is not."""
    metric = points[0].metric
    if metric not in UTILITY or not all(point.after for point in points):
        return ""
    scores = [point.worlds["after"].mean for point in points]
    epsilons = {point.claim.plottable_epsilon for point in points}
    noise = [point.claim.noise_std for point in points]
    is_accuracy = metric == "test-accuracy"
    if (
        is_accuracy
        and len(epsilons) > 1
        and all(noise)
        and all(map(_is_ruined, points))
    ):
        return (
            "its model is ruined at every ε, with noise of standard deviation up to "
            "{noise:.2g}; try larger ε"
        )
    scale = 1.0 if is_accuracy else max(map(abs, scores))
    if max(scores) - min(scores) > _FLAT * scale:
        return ""
    if points[0].claim.training_epsilon is not None:
        if points[0].claim.retained_epsilon == math.inf:
            return "it reads samples without noise, which ends their privacy"
        return "private training scores alike in this range; try a wider one"
    if all(
        point.claim.statement.is_exact and point.claim.epsilon == 0 for point in points
    ):
        return "it is exact, so it has no ε"
    if epsilons == {None}:
        return "its results have no ε"
    if len(epsilons) == 1:  # a single point is no line
        return "its certificate has the same ε in every case" if points[1:] else ""
    protocol = points[0].group[1].partition(" ")[0]
    if protocol in BASELINES:  # its references are noisy too
        if _have_same_training(points):
            return "its points share the settings of training, and so its noise"
        return "private training scores alike in this range; try a wider one"
    if not any(noise):
        return "it adds no noise here"
    if protocol in _RELEARNING:
        return (
            "it trains on the retain set after adding noise (standard deviation up to "
            "{noise:.2g}), which restores the score"
        )
    if max(noise) <= 1.1 * min(noise):
        return "its noise (standard deviation up to {noise:.2g}) hardly depends on ε"
    return (
        "its noise (standard deviation up to {noise:.2g}) is too small to change the "
        "final score; try smaller ε"
    )


def _have_same_training(points: Sequence[SummaryLine]) -> bool:
    axes = [axis for axis in points[0].setting if "training" in axis or axis == "sweep"]
    return all(len({point.setting[axis] for point in points}) == 1 for axis in axes)


def _is_ruined(point: SummaryLine) -> bool:
    others = [value.mean for world, value in point.worlds.items() if world != "after"]
    return point.worlds["after"].mean < _RUINED * min(others, default=0.0)
