"""Figure data on influence propagation against the spectral gap of each topology."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.reporting.figure_data.curve_layers import CurveLayer
from dfl_unlearn.reporting.figure_data.sweep_data import (
    Place,
    SummaryLine,
    SweepLines,
    format_axis_values,
    other_axes,
)
from dfl_unlearn.reporting.figure_data.sweep_metric_curves import distinguishing_axes
from dfl_unlearn.reporting.results.cell import Cell
from dfl_unlearn.reporting.results.sweep_cases import topology_family
from dfl_unlearn.reporting.results.sweep_dimensions import GAP, PEERS

FEWEST = 4
"""Minimum number of topologies for a meaningful rank correlation."""
_UNITS = {"front-time": "rounds", "effective-spread": "peers"}


@dataclass(frozen=True)
class NetworkPoint:
    """A topology with its spectral gap and a metric measured in all of its seeds.

    ``setting`` names the requester, and what else differs on one topology.
    """

    family: str
    peers: int
    gap: Cell
    value: Cell
    setting: str = ""
    influence_mode: str = ""

    @property
    def network(self) -> tuple[str, int, float]:
        """What tells its topology from the others."""
        return self.family, self.peers, self.gap.mean


@dataclass(frozen=True, kw_only=True)
class GapPanel:
    """One metric against the spectral gap, with a point per topology and requester.

    ``left_out`` counts points without a value in every seed. ``correlation`` is
    Spearman's, or None if it is not meaningful; ``by_size`` has it for each number of
    peers, if there are at least two sizes. A topology counts once, with its mean.
    """

    name: str
    unit: str
    points: tuple[NetworkPoint, ...]
    left_out: int
    correlation: float | None
    by_size: Mapping[int, float]

    @property
    def topologies(self) -> int:
        """The number of topologies that have a point."""
        return len({point.network for point in self.points})

    @property
    def modes(self) -> set[str]:
        """The modes of influence behind the points."""
        return {point.influence_mode for point in self.points}


def spectral_gap_panels(sweep: SweepLines) -> tuple[GapPanel, ...]:
    """Return panels for front time and effective spread, where measured.

    Sweep points with the same topology, requester and result count once.
    """
    panels = []
    for metric in _UNITS:
        measured = (line for line in sweep.lines if line.metric == metric)
        lines = sweep.once_per_training(measured)
        gaps = _gaps(sweep) if lines else {}
        distinct: dict[object, SummaryLine] = {}
        for line in (line for line in lines if line.group[0] in gaps):
            # Lines that share a marker are told apart like the lines of one protocol.
            marker = *_network_and_requester(sweep, line), gaps[line.group[0]].mean
            named = replace(line, setting={**line.setting, "protocol": marker})
            distinct.setdefault(
                (marker, *(x.mean for x in line.worlds.values())), named
            )
        if points := list(_points(sweep, list(distinct.values()), gaps)):
            panels.append(_build_panel(metric, points, len(distinct)))
    return tuple(panels)


def graph_names(sweep: SweepLines, layers: Iterable[CurveLayer]) -> dict[float, str]:
    """Name the graph at each spectral gap of some curves, by what tells them apart."""
    lines = [x for layer in layers for c in layer.curves if c.x for x in c.lines]
    paths = {name: dimension.path for name, dimension in sweep.dimensions.items()}
    of_graph = [
        name
        for name in other_axes(sweep)
        if name == PEERS or paths.get(name, name).startswith("topology")
    ]
    by = distinguishing_axes(lines, [], of_graph)

    def word(name: str, value: object) -> str:
        if isinstance(value, str):
            return value
        return format_axis_values([sweep.axis_name(name)], [value])

    names = grouped(
        (x.setting[GAP], ", ".join(filter(None, (word(a, x.setting[a]) for a in by))))
        for x in lines
    )
    return {gap: "; ".join(dict.fromkeys(own)) for gap, own in names.items() if by}


def describe_correlations(panels: Sequence[GapPanel]) -> str:
    """Describe the rank correlations with the spectral gap in a sentence, or ""."""
    words = []
    for panel in panels:
        if panel.correlation is None:
            continue
        said = (
            f"{panel.name} and spectral gap have a rank correlation of "
            f"{panel.correlation:.2f} over {panel.topologies} topologies"
        )
        if panel.left_out:
            said += f" (omitted: {panel.left_out} without a value in every seed)"
        if within := panel.by_size.values():
            said += f", and of {min(within):.2f} to {max(within):.2f} at equal size"
        words.append(said.replace("-", "\N{MINUS SIGN}"))
    return f"{'; '.join(words).capitalize()}." if words else ""


def _gaps(sweep: SweepLines) -> dict[Place, Cell]:
    """Return each point's spectral gap over its seeds, named as a metric or not."""
    lines = sweep.lines_for_metric(GAP) or sweep.lines_of_column(GAP)
    cells = [(x.group[0], cell) for x in lines for cell in x.worlds.values()]
    return dict(sorted(cells, key=lambda pair: pair[1].count))  # the most seeds win


def _network_and_requester(
    sweep: SweepLines, line: SummaryLine
) -> tuple[str, int, str]:
    trial = line.result.trials[0]
    sizes = next(one.values for one in sweep.view.dimensions if one.name == PEERS)
    stated = trial.attempt.stated_requester if trial.attempt else None
    requester = "the first owner" if stated is None else f"peer {stated}"
    return topology_family(trial.case), sizes.get(trial.case.name, 0), requester


def _points(
    sweep: SweepLines, lines: list[SummaryLine], gaps: Mapping[Place, Cell]
) -> Iterator[NetworkPoint]:
    """Yield the point of each line that has a value in every seed."""
    by = distinguishing_axes(lines, [], other_axes(sweep))
    for line in lines:
        gap, value = gaps[line.group[0]], next(iter(line.worlds.values()), None)
        if value is None or value.count < gap.count:
            continue
        family, peers, requester, _ = line.setting["protocol"]
        rest = format_axis_values(map(sweep.axis_name, by), map(line.setting.get, by))
        setting = ", ".join(filter(None, (requester, rest)))
        yield NetworkPoint(family, peers, gap, value, setting, line.influence_mode)


def _build_panel(metric: str, points: Sequence[NetworkPoint], asked: int) -> GapPanel:
    by_size = {
        size: rank
        for size in sorted({point.peers for point in points})
        if (rank := _correlation([p for p in points if p.peers == size])) is not None
    }
    return GapPanel(
        name=metric.replace("-", " "),
        unit=_UNITS[metric],
        points=tuple(points),
        left_out=asked - len(points),
        correlation=_correlation(points),
        by_size=by_size if len(by_size) > 1 else {},
    )


def _correlation(points: Sequence[NetworkPoint]) -> float | None:
    from scipy.stats import spearmanr

    means = grouped((point.network, point.value.mean) for point in points)
    # Equal gaps, e.g. of complete graphs, must tie despite rounding errors.
    gaps = [round(gap, 9) for _, _, gap in means]
    values = list(map(fmean, means.values()))
    if len(means) < FEWEST or len(set(gaps)) < 2 or len(set(values)) < 2:
        return None
    return float(spearmanr(gaps, values).statistic)
