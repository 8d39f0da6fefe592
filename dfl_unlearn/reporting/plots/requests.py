"""The figure of a sequence of requests: test score, cumulative cost and epsilon."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from dfl_unlearn._core.stats import format_bytes
from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.reporting.plots._style import percent_axis
from dfl_unlearn.reporting.plots.paper.figure import (
    add_caption,
    add_title,
    keep_rows,
    legend_below,
)
from dfl_unlearn.reporting.plots.registry import plots
from dfl_unlearn.reporting.plots.spent_epsilon import (
    EpsilonPainter,
    continued_runs,
    panels_over_rounds,
)
from dfl_unlearn.reporting.results.figure_data.requests import (
    RequestCurves,
    request_curves,
)
from dfl_unlearn.reporting.results.figure_data.training import with_unknown_costs
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.simulation.trained_run import TrainedRun


@plots.register("requests")
def requests(view: ResultsView, figure: Figure) -> None:
    """Test accuracy, cumulative bytes and ε spent by round, with every request.

    ``plot`` also accepts a list or a dictionary of runs for this figure. Each outcome
    of a view is shown as the run that continues from it.

    The cost counts training, and each protocol's messages and preparation, as
    ``accuracy-bytes`` and ``run.traffic()`` do. If a run lacks a request's cost, for
    example after erasure, the legend and ``traffic().unknown`` say so, and the curve of
    the cost ends there.

    The panels of ε are those of the plot ``epsilon``.

    The accuracy after a request is the last point of its recovery curve, so it can be
    missing for a regression, or once a class is gone. A dotted line spans the
    protocol's own rounds.
    """
    draw_requests(continued_runs(view), figure)


def draw_requests(runs: Mapping[str, TrainedRun], figure: Figure) -> None:
    """Draw ``requests`` for one or more runs."""
    if not any(run.carried_out for run in runs.values()):
        raise MissingInputError(
            "requests: needs a run with an applied request, got none; continue from "
            "unlearn(...).as_run() or from commit_outcome(...)"
        )
    curves, first = request_curves(runs), next(iter(runs.values()))
    painter = EpsilonPainter([one.spent for one in curves])
    score, cost, *privacy = panels_over_rounds(figure, 2 + painter.panel_count)
    painter.draw(privacy)
    for number, one in enumerate(curves):
        _draw_score_and_cost(score, cost, one, painter.line(number))
        ends = (moment for moment in one.moments if moment.request)
        for at, request in zip(ends, one.spent.requests, strict=True):
            mark = painter.marker(number, request)
            score.plot(at.round, at.score, **mark)
            cost.plot(at.round, at.bytes if at.is_complete else np.nan, **mark)
    score.set_ylabel(first.rising_score)
    if first.score == "accuracy":
        percent_axis(score)
    cost.set_ylabel("bytes sent")
    cost.set_ylim(bottom=0)
    cost.yaxis.set_major_formatter(lambda value, _: format_bytes(value))
    add_title(figure, "Requests during training")
    names = [with_unknown_costs(name, run) for name, run in runs.items()]
    legend_below(figure, painter.keys(names))
    shown = (
        f"Mean {first.rising_score} and cumulative bytes, with a marker per request."
    )
    add_caption(figure, shown, *painter.caption())
    keep_rows(figure, lambda: (row for one in curves for row in one.rows()))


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
