"""Interactive figure of how fast influence spreads, against the spectral gap."""

from collections.abc import Sequence
from typing import Any

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.reporting.html.document import (
    Chart,
    escape_for_plotly,
    in_panels,
    plotly_lines,
    round_for_json,
)
from dfl_unlearn.reporting.html.plotly_traces import Trace, axis, error_bars, extent
from dfl_unlearn.reporting.results.figure_data.curve_helpers import (
    format_seeds,
    suits_log_axis,
)
from dfl_unlearn.reporting.results.figure_data.sweep_influence_vs_spectral_gap import (
    GapPanel,
    NetworkPoint,
    describe_correlations,
)
from dfl_unlearn.reporting.results.influence_notes import mixed_modes_note, mode_words
from dfl_unlearn.reporting.scales.colours import CURVES

_FORMS = ("circle", "square", "diamond", "triangle-up", "cross", "star", "hexagon")


def spread_vs_spectral_gap_chart(panels: Sequence[GapPanel]) -> Chart | None:
    """Return front time and effective spread against the spectral gap, if measured."""
    if not panels:
        return None
    points = [point for panel in panels for point in panel.points]
    families = list(dict.fromkeys(point.family for point in points))
    largest = max(1, *(point.peers for point in points))
    data, yaxes = [], []
    for k, panel in enumerate(panels):
        networks = grouped((f"{p.family}, {p.peers} peers", p) for p in panel.points)
        traces = [
            _network_trace(
                name, own, panel.name, families.index(own[0].family), largest
            )
            for name, own in networks.items()
        ]
        data += [trace | {"panel": k} for trace in traces]
        yaxes.append(_axis(f"{panel.name}, {panel.unit}", traces, "y"))
    layout = {"xaxis": _axis("spectral gap", data, "x")}
    modes = {point.influence_mode for point in points}
    caption = (
        "One marker per topology and requester, sized by the number of peers. "
        f"Influence is {mode_words(modes)}. A larger spectral "
        "gap means faster mixing. The front time is the round in which the farthest "
        "peer reaches half of the uniform share 1/N of the requester's influence."
    )
    words = (
        describe_correlations(panels) or "Too few topologies for a rank correlation."
    )
    return Chart(
        name="front-against-gap",
        title="How fast influence spreads, against the spectral gap",
        alt=f"{words} {_describe_extremes(panels[0])}",
        data=data,
        layout=layout | in_panels([""], each=len(panels), yaxes=yaxes),
        caption=f"{caption} {words} {mixed_modes_note(modes)}".strip(),
    )


def _axis(title: str, traces: Sequence[Trace], along: str) -> dict[str, Any]:
    values = extent(traces, along).tolist()
    log = suits_log_axis(values)
    return axis(title, values if log else [0, *values], log=log)


def _network_trace(
    name: str, points: list[NetworkPoint], metric: str, family: int, largest: int
) -> Trace:
    colour = CURVES[family % len(CURVES)]
    x, y = [p.gap.mean for p in points], [p.value.mean for p in points]
    return {
        "type": "scatter",
        "mode": "markers",
        "name": escape_for_plotly(name),
        "x": round_for_json(x, 6),
        "y": round_for_json(y, 6),
        "error_x": error_bars(x, [p.gap.std for p in points], colour),
        "error_y": error_bars(y, [p.value.std for p in points], colour),
        "marker": {
            "symbol": _FORMS[family % len(_FORMS)],
            "color": colour,
            "size": round(7 + 11 * (points[0].peers / largest) ** 0.5, 1),
            "opacity": 0.85,
            "line": {"width": 1, "color": "var(--paper)"},
        },
        "text": [
            plotly_lines(
                name,
                f"influence of {p.setting}",
                f"spectral gap {p.gap.mean:.4g}",
                f"{metric} {p.value.mean:.4g}"
                + ("" if p.value.spread is None else f" ± {p.value.spread:.2g}"),
                format_seeds([p.value.count]),
            )
            for p in points
        ],
        "hovertemplate": "%{text}<extra></extra>",
    }


def _describe_extremes(panel: GapPanel) -> str:
    first, *rest = sorted(panel.points, key=lambda point: point.gap.mean)
    words = (
        f"{p.family} of {p.peers} peers has gap {p.gap.mean:.3g} and {panel.name} "
        f"{p.value.mean:.3g} {panel.unit}"
        for p in (first, *rest[-1:])
    )
    return f"{'; '.join(words)}."
