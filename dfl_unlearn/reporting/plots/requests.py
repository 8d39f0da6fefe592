"""The figure of a sequence of requests: test score, cumulative cost and epsilon."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import MaxNLocator
from numpy.typing import ArrayLike

from dfl_unlearn._core.stats import format_bytes
from dfl_unlearn.accounting.certificate import VACUOUS_ABOVE
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.errors import MissingInputError, RefusedError, UnsupportedRequestError
from dfl_unlearn.reporting.plots._style import PALE, percent_axis
from dfl_unlearn.reporting.plots.method_marks import guarantee_keys, method_marker
from dfl_unlearn.reporting.plots.paper.figure import (
    add_title,
    keep_rows,
    legend_below,
    panel_grid,
    resize,
    width_and_panel_stacking,
)
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    escape_without_truncating,
    scale_length_to_font,
)
from dfl_unlearn.reporting.plots.registry import plots
from dfl_unlearn.reporting.results.combined_guarantee import weakest
from dfl_unlearn.reporting.results.figure_data.curve_helpers import Floats, Series
from dfl_unlearn.reporting.results.figure_data.method_styles import (
    MethodStyle,
    method_styles,
)
from dfl_unlearn.reporting.results.figure_data.requests import (
    RequestCurves,
    ServedRequest,
    request_curves,
)
from dfl_unlearn.reporting.results.figure_data.training import (
    label_by_trainer,
    with_unknown_costs,
)
from dfl_unlearn.reporting.results.run_view import ResultsView

_APART = 0.3  # from the numbers of an epsilon axis to its two rows, relative to them
_LINE_WIDTH = 1.2


@plots.register("requests")
def requests(view: ResultsView, figure: Figure) -> None:
    """Test accuracy, cumulative bytes and ε spent by round, with every request.

    ``plot`` also accepts a list or a dictionary of runs for this figure. Each outcome
    of a view is shown as the run that continues from it.

    The cost counts training, and each protocol's messages and preparation, as
    ``accuracy-bytes`` and ``run.traffic()`` do. Erasure removes a request's cost, and a
    run that version 0.6.0 or earlier saved after ``as_run`` never had it. The legend
    and ``traffic().unknown`` then say so, and the curve of the cost ends there.

    Each forget set has its own privacy account, at the δ of the run's budget. A marker
    shows the largest account that its request charged, and the line the largest so far.
    Exact results have a row of their own. The row "no bound" holds requests whose
    guarantee is missing, has ended, or has an ε above 50. Private training adds a panel
    for the ε of each sample.

    The accuracy after a request is the last point of its recovery curve, so it can be
    missing for a regression, or once a class is gone. A dotted line spans the
    protocol's own rounds.
    """
    runs: dict[str, TrainedRun] = {}
    for label, outcome in zip(view.labels, view.outcomes, strict=True):
        # No run continues while a peer is pending, or from a request with a round.
        with suppress(RefusedError, UnsupportedRequestError):
            runs[label] = outcome.as_run()
    draw_requests(runs or label_by_trainer([view.run]), figure)


def draw_requests(runs: Mapping[str, TrainedRun], figure: Figure) -> None:
    """Draw ``requests`` for one or more runs."""
    if not any(run.carried_out for run in runs.values()):
        raise MissingInputError(
            "requests: needs a run with an applied request, got none; continue from "
            "unlearn(...).as_run() or from commit_outcome(...)"
        )
    curves, first = request_curves(runs), next(iter(runs.values()))
    is_private = any(run.privacy is not None for run in runs.values())
    score, cost, *privacy = _panels(figure, 4 if is_private else 3)
    lines, marks = _styles(curves)
    last = max(run.state.round for run in runs.values())
    served = [request for one in curves for request in one.requests]
    height_of = _epsilon_axis(privacy[0], [x.epsilon for x in served], has_exact=True)
    keys = []
    for one, style in zip(curves, lines, strict=True):
        look: dict[str, Any] = {"color": style.colour, "linewidth": _LINE_WIDTH}
        _draw_score_and_cost(score, cost, one, look)
        end = one.moments[-1].round
        _draw_steps(privacy[0], one.forget_epsilon, end, height_of, look)
        for request in one.requests:
            own = style if _has_one_protocol(one) else marks[request.protocol]
            mark = method_marker(own, request.status, 4) | {"zorder": 4}
            at = request.moment
            score.plot(at.round, at.score, **mark)
            cost.plot(at.round, at.bytes if at.is_complete else np.nan, **mark)
            privacy[0].plot(at.round, height_of(request.epsilon), **mark)
        name = escape_without_truncating(with_unknown_costs(one.name, runs[one.name]))
        shape = _key_marker(style, one.requests) if _has_one_protocol(one) else {}
        keys.append(Line2D([], [], label=name, **look | shape))
    if is_private:
        _draw_sample_epsilon(privacy[1], curves, lines)
    score.set_ylabel(first.rising_score)
    if first.score == "accuracy":
        percent_axis(score)
    cost.set_ylabel("bytes sent")
    cost.set_ylim(bottom=0)
    cost.yaxis.set_major_formatter(lambda value, _: format_bytes(value))
    privacy[0].set_ylabel("ε spent\nper forget set")
    score.set_xlim(-0.03 * max(last, 1), 1.04 * max(last, 1))
    for name, style in marks.items():
        shape = _key_marker(style, [x for x in served if x.protocol == name])
        label = escape_without_truncating(name)
        keys.append(Line2D([], [], linestyle="", label=label, **shape))
    keys += guarantee_keys(request.status for request in served)
    add_title(figure, "Requests during training")
    legend_below(figure, keys)
    keep_rows(figure, lambda: (row for one in curves for row in one.rows()))


def _panels(figure: Figure, count: int) -> list[Axes]:
    """Return panels over the same rounds, one above the other."""
    width, _ = width_and_panel_stacking(figure)
    resize(figure, width, scale_length_to_font(0.4 + 1.3 * count))
    panels = panel_grid(figure, count, 1, sharex=True)
    for axes in panels:
        axes.grid(axis="y")
        axes.locator_params(axis="y", nbins=4)
    panels[-1].set_xlabel("round")
    panels[-1].locator_params(axis="x", integer=True, steps=[1, 2, 5, 10])
    figure.align_ylabels(panels)
    return panels


def _key_marker(style: MethodStyle, served: Sequence[ServedRequest]) -> dict[str, Any]:
    """Return the legend's marker, filled as for the weakest guarantee."""
    return method_marker(style, weakest(x.status for x in served), 4)


def _has_one_protocol(curves: RequestCurves) -> bool:
    return len({request.protocol for request in curves.requests}) == 1


def _styles(
    curves: Sequence[RequestCurves],
) -> tuple[list[MethodStyle], dict[str, MethodStyle]]:
    """Return the style of each run, and of the protocols in runs that have several."""
    # A run with one protocol counts as a variant of it, and so has its colour.
    names = [
        f"{one.requests[0].protocol if _has_one_protocol(one) else one.name} ({k})"
        for k, one in enumerate(curves)
    ]
    mixed = [one for one in curves if not _has_one_protocol(one)]
    protocols = sorted({x.protocol for one in mixed for x in one.requests})
    styles = method_styles([*names, *protocols])
    return [styles[name] for name in names], {name: styles[name] for name in protocols}


def _draw_score_and_cost(
    score: Axes, cost: Axes, curves: RequestCurves, look: Mapping[str, Any]
) -> None:
    scored = [at for at in curves.moments if not np.isnan(at.score)]
    points = [(at.round, at.score) for at in scored]
    score.plot(*np.reshape(points, (-1, 2)).T, linestyle=":", **look)
    # The rounds of a protocol have no evaluations, so only the dotted line spans them.
    for k in reversed(range(1, len(scored))):
        if scored[k].request and scored[k].round > scored[k - 1].round + 1:
            points.insert(k, (scored[k].round, np.nan))
    score.plot(*np.reshape(points, (-1, 2)).T, **look)
    known = [at for at in curves.moments if at.is_complete]
    cost.plot([at.round for at in known], [at.bytes for at in known], **look)


def _draw_sample_epsilon(
    axes: Axes, curves: Sequence[RequestCurves], styles: Sequence[MethodStyle]
) -> None:
    values = np.concatenate([one.sample_epsilon.y for one in curves])
    height_of = _epsilon_axis(axes, values, has_exact=False)
    for one, style in zip(curves, styles, strict=True):
        look = {"color": style.colour, "linewidth": _LINE_WIDTH}
        _draw_steps(axes, one.sample_epsilon, one.moments[-1].round, height_of, look)
    axes.set_ylabel("ε spent\nper sample")


def _epsilon_axis(
    axes: Axes, values: ArrayLike, *, has_exact: bool
) -> Callable[[ArrayLike], Floats]:
    """Give exact results a row below the numbers, and those without a bound one above.

    A vacuous epsilon bounds nothing, and would flatten all others.

    Returns:
        The function from epsilon to its height on the axis.
    """
    shown = np.asarray(values, dtype=np.float64)
    finite = shown[(shown > 0) & (shown <= VACUOUS_ABOVE)]
    top = float(finite.max()) if finite.size else 1.0
    low, high = -_APART * top * has_exact, (1 + _APART) * top
    numbers = MaxNLocator(3, steps=[1, 2, 5, 10]).tick_values(0, top)
    ticks = {x: f"{x:g}" for x in numbers if finite.size and 0 <= x <= 1.05 * top}
    rows = {high: "no bound"} | ({low: "exact"} if has_exact else {})
    ticks |= rows
    axes.set_yticks(list(ticks), list(ticks.values()))
    half = 0.45 * _APART * top
    for row in rows:
        axes.axhspan(row - half, row + half, color=PALE, alpha=0.6, linewidth=0)
    axes.set_ylim(low - half, high + half)

    def height_of(epsilon: ArrayLike) -> Floats:
        given = np.asarray(epsilon, dtype=np.float64)
        return np.select([given == 0, given > VACUOUS_ABOVE], [low, high], given)

    return height_of


def _draw_steps(
    axes: Axes,
    epsilon: Series,
    end: int,
    height_of: Callable[[ArrayLike], Floats],
    look: Mapping[str, Any],
) -> None:
    """Draw an epsilon that keeps each value until the next, and the last to the end."""
    if len(epsilon.x):
        heights = height_of(np.append(epsilon.y, epsilon.y[-1]))
        axes.step(np.append(epsilon.x, end), heights, where="post", **look)
