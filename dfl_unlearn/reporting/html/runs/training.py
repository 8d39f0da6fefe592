"""Report section on accuracy and consensus during training."""

from dataclasses import replace

import numpy as np

from dfl_unlearn._core import html as h
from dfl_unlearn._core.grouping import grouped
from dfl_unlearn._core.html import Html
from dfl_unlearn.engine.rounds.evaluation_and_run_digest import History
from dfl_unlearn.reporting.figure_data.curve_helpers import (
    Series,
    evenly_spaced_indices,
)
from dfl_unlearn.reporting.figure_data.training import (
    ScoreCurves,
    consensus_distance_curve,
    score_curves_on_test_set,
)
from dfl_unlearn.reporting.html.document import Chart, chart_row, escape_for_plotly
from dfl_unlearn.reporting.html.plotly_traces import (
    axis,
    curve,
    extent,
    marker_trace,
    status_marker,
    widen_hidden,
)
from dfl_unlearn.reporting.results.run_view import ResultsView

_MOST_POINTS = 600  # per curve, to keep the report small
_MOST_LABELS = 8  # of events; more would overlap
_BLUE = "var(--link)"


def training_section(view: ResultsView) -> Html:
    """Return the section; empty without a training history."""
    history = view.run.history
    if history is None or not len(history.rounds):
        return Html()
    curves = chart_row(
        *peer_training_charts(view, view.source_peer),
        _with_events(_consensus_chart(view, history), view),
    )
    return h.section("Accuracy and consensus", curves)


def peer_training_charts(view: ResultsView, peer: int) -> list[Chart]:
    """Return the training figures that highlight a peer; [] without a history."""
    history = view.run.history
    if history is None or not len(history.rounds):
        return []
    # Before a peer joins and after it leaves, its column holds the mean of the others.
    since = next((join.round for join in view.run.joins if join.peer == peer), 0)
    present = history.rounds > since
    own = Series(
        view.called(peer),
        history.rounds,
        np.where(present, history.accuracy[:, peer], np.nan),
    )
    shown = [own] if present.any() and peer not in view.topology.left else []
    return [_with_events(_accuracy_chart(score_curves_on_test_set(view), shown), view)]


def _with_events(drawn: Chart, view: ResultsView) -> Chart:
    """Mark the run's joins and applied requests on a chart over rounds."""
    by_round = grouped(view.run.event_marks())
    if not by_round:
        return drawn
    line = {"type": "line", "yref": "paper", "y0": 0, "y1": 1}
    style = {"width": 1, "dash": "dot", "color": "gray"}
    text = {"yref": "paper", "y": 0.02, "textangle": -90, "showarrow": False}
    text |= {"xanchor": "right", "yanchor": "bottom", "font": {"size": 11}}
    labels = {
        done: names[0] if len(names) == 1 else f"{len(names)} events"
        for done, names in by_round.items()
    }
    marks = {
        "shapes": [line | {"x0": x, "x1": x, "line": style} for x in by_round],
        "annotations": [
            text | {"x": x, "text": escape_for_plotly(label)}
            for x, label in labels.items()
            if len(labels) <= _MOST_LABELS
        ],
    }
    listed = [f"round {x}: {', '.join(names)}" for x, names in by_round.items()]
    more = "; and more" if len(listed) > _MOST_LABELS else ""
    told = f"Dotted lines mark {'; '.join(listed[:_MOST_LABELS])}{more}."
    return replace(
        drawn,
        layout={**drawn.layout, **marks},
        caption=f"{drawn.caption} {told}".strip(),
    )


def _accuracy_chart(scores: ScoreCurves, own: list[Series]) -> Chart:
    rows = evenly_spaced_indices(len(scores.mean.x), _MOST_POINTS)
    three = (scores.mean, scores.worst, scores.best)
    digits = ".2%" if scores.fraction else ".4g"
    mean, worst, best = (curve(series, _BLUE, digits, rows) for series in three)
    end, low, high = (_format_score(scores, series.y[-1]) for series in three)
    edge = {"mode": "lines", "line": {"width": 0, "color": _BLUE}}
    edge |= {"legendgroup": "band", "name": "worst to best peer"}
    band = {"fill": "tonexty", "fillcolor": "rgba(64, 140, 200, 0.22)"}
    told = "".join(
        f"; {one.name} has {_format_score(scores, one.y[-1])}" for one in own
    )
    what = scores.name.capitalize()
    lines = [mean, *(curve(one, "var(--orange)", digits, rows) for one in own)]
    data = [worst | edge | {"showlegend": False}, best | edge | band, *lines]
    xaxis = axis("round", scores.mean.x, "integer", margin=0)
    yaxis = axis(scores.name, extent(data, "y"), "fraction" * scores.fraction)
    widen_hidden(lines, xaxis, yaxis)
    return Chart(
        name="accuracy",
        title=f"{what} during training",
        alt=f"{what} over {scores.mean.x[-1]} rounds: it ends at {end} on average, "
        f"from {low} at the worst peer to {high} at the best{told}.",
        data=data,
        layout={"xaxis": xaxis, "yaxis": yaxis},
        height=380,
        caption=scores.sampled and f"Scores are {scores.sampled}.",
    )


def _consensus_chart(view: ResultsView, history: History) -> Chart:
    shown = consensus_distance_curve(view)
    rows = evenly_spaced_indices(len(history.rounds), _MOST_POINTS)
    data, after = [curve(shown.training, _BLUE, ".3g", rows)], ""
    for k, (claim, point) in enumerate(shown.after):
        hover = f"after {escape_for_plotly(view.labels[k])}: %{{y:.3g}}"
        marker = status_marker(claim, view.styles[view.labels[k]])
        data.append(marker_trace(point, marker, hover))
        after += f"; after {view.labels[k]} {shown.distances[k]:.3g}"
    xaxis = axis("round", extent(data, "x"), "integer")
    distances = shown.log_range or [0, *extent(data, "y")]
    yaxis = axis("mean squared distance", distances, log=bool(shown.log_range))
    widen_hidden(data, xaxis, yaxis)
    return Chart(
        name="consensus",
        title="Consensus distance",
        alt="Mean squared distance of the peers' models from their average: "
        f"{history.consensus[0]:.3g} after round {history.rounds[0]}, "
        f"{history.consensus[-1]:.3g} after round {history.rounds[-1]}{after}.",
        data=data,
        layout={"xaxis": xaxis, "yaxis": yaxis},
        height=380,
    )


def _format_score(scores: ScoreCurves, value: float) -> str:
    return f"{100 * value:.1f} %" if scores.fraction else f"{value:.4g}"
