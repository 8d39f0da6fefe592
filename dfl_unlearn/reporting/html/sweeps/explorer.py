"""Interactive explorer that plots any metric of a sweep against any axis.

The summary is embedded once as JSON; ``sweep.js`` draws the reader's selection.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Any

from dfl_unlearn._core import html as h
from dfl_unlearn._core.grouping import grouped
from dfl_unlearn._core.html import Html
from dfl_unlearn.evaluation.tables.metric_table import WORLDS
from dfl_unlearn.reporting.html.document import Chart, chart, json_script_element
from dfl_unlearn.reporting.html.glossary import describe_metric
from dfl_unlearn.reporting.html.plotly_traces import FILLS, status_marker
from dfl_unlearn.reporting.html.sweeps.markers_and_menus import (
    COLOURS,
    drop_down_menu,
    format_guarantee,
    format_table_number,
    round_for_chart,
)
from dfl_unlearn.reporting.results.figure_data.sweep_axis_labels import (
    axis_value_text,
    chooses_protocol,
)
from dfl_unlearn.reporting.results.figure_data.sweep_data import (
    Group,
    Place,
    SummaryLine,
    SweepLines,
)
from dfl_unlearn.reporting.results.influence_notes import mode_words

MOST_VALUES = 30_000
"""Maximum number of values in the explorer, about 1 MB of the report."""
_WORLD_WORDS = ("before", "after", "retrained")


def explorer_figures(sweep: SweepLines) -> list[Html]:
    """Return the scatter plot with its data, and a heat map if two axes vary."""
    kinds = _group_by_metric(sweep.lines)
    if not kinds:
        return []
    kept: list[tuple[str, str, str]] = []
    used = 0
    for kind, lines in kinds.items():
        used += sum(len(line.worlds) for line in lines)
        if kept and used > MOST_VALUES:
            break
        kept.append(kind)
    names = _metric_display_names(kept)
    for k, kind in enumerate(kept):
        if traced := mode_words(line.influence_mode for line in kinds[kind]):
            names[k] += f", {traced}"
        if sweep.bound_remark(kind[0], (line.group for line in kinds[kind])):
            names[k] += ", partly lower bounds"
    data = _explorer_data(sweep, {kind: kinds[kind] for kind in kept}, names)
    start = next((k for k, kind in enumerate(kept) if kind[0] == "test-accuracy"), 0)
    left = len(kinds) - len(kept)
    figure = Chart(
        name="explorer",
        title="Any metric against any axis",
        alt=_alt_text(kinds[kept[start]], names[start]),
        data=[],
        layout={},
        height=460,
        hook="sweepExplorer",
        caption="One marker per point, protocol and request shows the mean over seeds; "
        "error bars are standard deviations. Other settings have their own panels. "
        + FILLS
        + f" Further metrics, {left} in all, are in table.csv." * bool(left),
        controls=_controls(sweep, names, start),
        below=h.tag("figcaption", "", id="explorer-words", aria_live="polite"),
    )
    heat = _heat_map(sweep, names, start, kinds[kept[start]])
    scatter = h.join(json_script_element("sweep-data", data), chart(figure))
    return [scatter, heat] if heat else [scatter]


def metric_sort_key(metric: str) -> tuple[int, str]:
    """Return a sort key that puts the most commonly read metrics first."""
    for rank, start in enumerate(_FIRST):
        if metric.startswith(start):
            return rank, metric
    return len(_FIRST) - 1, metric


_FIRST = (
    "test-accuracy",
    "retain-accuracy",
    "forget-accuracy",
    "spectral-gap",
    "front-time",
    "effective-spread",
    "epsilon-spent",
    "consensus-distance",
    "mia-",
    "cost-",
    "",
)


def _group_by_metric(
    lines: Sequence[SummaryLine],
) -> dict[tuple[str, str, str], list[SummaryLine]]:
    """Group the lines by metric, set and unit, in display order."""
    ordered = sorted(lines, key=lambda line: metric_sort_key(line.metric))
    return grouped(((x.metric, x.set, x.unit), x) for x in ordered if x.worlds)


def _metric_display_names(kinds: Sequence[tuple[str, str, str]]) -> list[str]:
    """Return the metrics' display names, with their set where it is ambiguous."""
    counts = Counter(metric for metric, _, _ in kinds)
    return [
        metric.replace("cost-", "cost in ").replace("-", " ")
        + (f" on the {over} set" if over and counts[metric] > 1 else "")
        for metric, over, _ in kinds
    ]


def _explorer_data(
    sweep: SweepLines,
    kinds: dict[tuple[str, str, str], list[SummaryLine]],
    names: Sequence[str],
) -> dict[str, Any]:
    groups: dict[Group, int] = {}
    places: dict[Place, int] = {}
    values = []
    for number, lines in enumerate(kinds.values()):
        for line in lines:
            places.setdefault(line.group[0], len(places))
            group = groups.setdefault(line.group, len(groups))
            values += [
                [
                    number,
                    WORLDS.index(world),
                    group,
                    round_for_chart(value.mean),
                    round_for_chart(value.spread),
                    value.count,
                ]
                for world, value in line.worlds.items()
            ]
    protocols = list(dict.fromkeys(group[1] for group in groups))
    claims = [sweep.claims[group] for group in groups]
    return {
        "axes": list(sweep.axis_names),
        "metrics": [
            [name, kind[2], describe_metric(kind[0])]
            for name, kind in zip(names, kinds, strict=True)
        ],
        "worlds": list(_WORLD_WORDS),
        "places": [[_json_axis_value(value) for value in place] for place in places],
        "groups": [
            [
                places[place],
                protocol,
                request,
                claim.words,
                format_guarantee(claim),
                round_for_chart(claim.certificate_epsilon),
                int(claim.statement.holds),
            ]
            for (place, protocol, request), claim in zip(groups, claims, strict=True)
        ],
        "protocols": protocols,
        "values": values,
        "markers": {
            protocol: {
                claim.words: status_marker(claim.statement, sweep.styles[protocol], 9)
                for claim in {claim.words: claim for claim in claims}.values()
            }
            for protocol in protocols
        },
        "colours": list(COLOURS),
        "settings": list(sweep.setting_axes),
    }


def _json_axis_value(value: Any) -> Any:
    """Return an axis value as a number or a string."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        return axis_value_text(value)
    return value


def _controls(sweep: SweepLines, names: Sequence[str], start: int) -> Html:
    across = ["protocol", "epsilon of the certificate", *sweep.axis_names, *names]
    colours = ["protocol", "guarantee", *sweep.axis_names]
    first = next(
        (k + 2 for k, a in enumerate(sweep.axes) if not chooses_protocol(a)), 0
    )
    return _menu_row(
        drop_down_menu("explorer-metric", "Metric", names, start),
        drop_down_menu("explorer-world", "when", _WORLD_WORDS, 1),
        drop_down_menu("explorer-x", "against", across, first),
        drop_down_menu("explorer-colour", "coloured by", colours),
    )


def _menu_row(*menus: Html) -> Html:
    return h.tag("div", *(h.tag("span", menu) for menu in menus), class_="controls")


def _heat_map(
    sweep: SweepLines, names: Sequence[str], start: int, lines: Sequence[SummaryLine]
) -> Html:
    """Return the heat map; empty unless two axes have several values."""
    varied = [
        k
        for k in range(len(sweep.axes))
        if len({place[k] for place in sweep.places}) > 1
        and not chooses_protocol(sweep.axes[k])
    ]
    if len(varied) < 2:
        return Html()
    protocols = list(dict.fromkeys(line.group[1] for line in lines))
    figure = Chart(
        name="heat",
        title="Heat map over two axes",
        alt=_alt_text(lines, names[start]),
        data=[],
        layout={},
        height=420,
        hook="sweepHeat",
        caption="Means over seeds. If other axes also vary or a protocol has several "
        "requests, a cell is the mean of its points and shows their number.",
        controls=_menu_row(
            drop_down_menu("heat-metric", "Metric", names, start),
            drop_down_menu("heat-world", "when", _WORLD_WORDS, 1),
            drop_down_menu("heat-protocol", "of", protocols),
            drop_down_menu("heat-x", "across", sweep.axis_names, varied[0]),
            drop_down_menu("heat-y", "down", sweep.axis_names, varied[1]),
        ),
        below=h.tag("figcaption", "", id="heat-words", aria_live="polite"),
    )
    return chart(figure)


def _alt_text(lines: Sequence[SummaryLine], name: str) -> str:
    """Describe the range of a metric for each protocol."""
    ranges: dict[str, list[float]] = {}
    for line in lines:
        value = line.after or next(iter(line.worlds.values()))
        ranges.setdefault(line.group[1], []).append(value.mean)
    unit = lines[0].unit
    said = [
        f"{protocol} {format_table_number(min(values), unit)} to "
        f"{format_table_number(max(values), unit)} over {len(values)} points"
        for protocol, values in ranges.items()
    ]
    return f"{name} after the request: {'; '.join(said)}."
