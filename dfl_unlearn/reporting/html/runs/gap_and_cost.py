"""Report section that compares protocols by their gap to retraining and their cost."""

import math
from typing import Any

from dfl_unlearn._core import html as h
from dfl_unlearn._core.html import Html
from dfl_unlearn.reporting.html import text_formatting
from dfl_unlearn.reporting.html.document import Chart, chart_row, log_axis
from dfl_unlearn.reporting.html.plotly_traces import (
    FILLS,
    axis,
    category_axis,
    mean_with_range_whiskers,
)
from dfl_unlearn.reporting.results.figure_data.curve_helpers import PeerRange
from dfl_unlearn.reporting.results.figure_data.retraining_gap import (
    RetrainingGaps,
    retraining_gaps,
)
from dfl_unlearn.reporting.results.matching_retraining import excess
from dfl_unlearn.reporting.results.run_view import ResultsView, network_scores


def gap_and_cost_section(view: ResultsView) -> Html:
    """Return the section; empty without outcomes."""
    if not view.outcomes:
        return Html()
    metric = f"test-{view.run.score}"
    rows, tables = [], view.measured((metric,))
    for label, outcome, claim, table in zip(
        view.labels, view.outcomes, view.guarantees, tables, strict=True
    ):
        gap = excess(network_scores(table, [metric]), metric)
        cost = outcome.cost
        rows.append(
            (
                label,
                text_formatting.guarantee_badge(claim),
                _format_difference(gap, view.run.score),
                f"{cost.gradient_evaluations:,}",
                f"{cost.messages:,}",
                f"{cost.payload_bytes:,}",
                text_formatting.format_number(cost.computing_peers, ""),
                f"{cost.rounds:,}",
                f"{cost.wall_seconds:.2f}",
                "≥ " * outcome.time_is_lower_bound + f"{cost.simulated_seconds:.2f}",
            )
        )
    head = (
        "protocol",
        "guarantee",
        "test gap to retraining",
        "gradient evaluations",
        "messages",
        "bytes sent",
        "computing peers",
        "rounds",
        "seconds",
        "simulated seconds",
    )
    return h.section(
        "Gap to retraining and cost",
        chart_row(
            _gap_cost_chart(view, retraining_gaps(view, "test")),
            _forget_gap_chart(view, retraining_gaps(view, "forget")),
        ),
        h.collapsible(
            "All costs", h.table("", head, rows, range(2, len(head))), class_="printed"
        ),
    )


def _format_difference(value: float, score: str) -> str:
    """Format a signed difference, of accuracies in percentage points."""
    if not math.isfinite(value):
        return "-"
    return f"{100 * value:+.2f} points" if score == "accuracy" else f"{value:+.4g}"


def _gap_cost_chart(view: ResultsView, shown: RetrainingGaps) -> Chart:
    """Plot the gap to retraining (or the metric itself) against gradient count."""
    counts = [outcome.cost.gradient_evaluations for outcome in view.outcomes]
    places = [max(count, 1) for count in counts]  # a logarithmic axis has no 0
    data, told = [], []
    for k, gap in enumerate(shown.gaps):
        cost = view.outcomes[k].cost
        told.append(f"{gap.name} {_format_gap(shown, gap)} for {counts[k]:,} gradients")
        hover = (
            f"{_hover(shown, gap)}<br>{counts[k]:,} gradient evaluations"
            f"<br>{cost.messages:,} messages, {cost.payload_bytes:,} bytes"
            f"<br>{cost.rounds:,} rounds"
        )
        data.append(
            mean_with_range_whiskers(
                gap, "y", at=places[k], style=view.styles[gap.name], hover=hover
            )
        )
    work = "gradient evaluations" + (" (0 drawn at 1)" if 0 in counts else "")
    return Chart(
        name="methods",
        title="Gap to retraining against computation",
        alt=f"{shown.metric}: {'; '.join(told)}.",
        data=data,
        layout={
            "xaxis": axis(work, **log_axis(min(places) / 1.6, max(places) * 1.6)),
            "yaxis": _gap_axis(shown),
            "hovermode": "closest",
        },
        height=300 + 20 * len(data),
        caption=f"Whiskers span the lowest to the highest peer. {FILLS}",
    )


def _forget_gap_chart(view: ResultsView, shown: RetrainingGaps) -> Chart:
    told = "; ".join(f"{gap.name} {_format_gap(shown, gap)}" for gap in shown.gaps)
    return Chart(
        name="forgotten",
        title="Gap to retraining on the forget set",
        alt=f"{shown.metric}: {told}.",
        data=[
            mean_with_range_whiskers(
                gap, "x", at=k, style=view.styles[gap.name], hover=_hover(shown, gap)
            )
            for k, gap in enumerate(shown.gaps)
        ],
        layout={
            "xaxis": _gap_axis(shown),
            "yaxis": category_axis([gap.name for gap in shown.gaps]),
            "showlegend": False,
        },
        height=max(300 + 20 * len(shown.gaps), 110 + 38 * len(shown.gaps)),
        caption="Zero is the value of the model retrained without the forget set.",
    )


def _gap_axis(shown: RetrainingGaps) -> dict[str, Any]:
    what = shown.metric.replace("-", " ")
    title = f"{what},<br>{shown.unit}".removesuffix(",<br>")
    return {"title": {"text": title}, "zeroline": True}


def _hover(shown: RetrainingGaps, gap: PeerRange) -> str:
    return f" ({gap.claim})<br>{shown.metric}: {_format_gap(shown, gap)}"


def _format_gap(shown: RetrainingGaps, gap: PeerRange) -> str:
    if math.isnan(gap.mean):
        return "not measured"
    sign, unit = ("+", " points") if shown.compared else ("", " %")
    return f"{gap.mean:{sign}.3g}{unit if shown.percent else ''}"
