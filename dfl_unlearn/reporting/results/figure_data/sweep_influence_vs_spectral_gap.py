"""Figure data on influence propagation against the spectral gap of each topology."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from dfl_unlearn.reporting.results.figure_data.sweep_data import (
    Place,
    SeedStatistics,
    SweepLines,
)

FEWEST = 4
"""Minimum number of topologies for a meaningful rank correlation."""
_UNITS = {"front-time": "rounds", "effective-spread": "peers"}


@dataclass(frozen=True)
class NetworkPoint:
    """A topology with its spectral gap and a metric measured in all of its seeds."""

    family: str
    peers: int
    gap: SeedStatistics
    value: SeedStatistics


@dataclass(frozen=True, kw_only=True)
class GapPanel:
    """One metric against the spectral gap, with one point per topology.

    ``left_out`` counts topologies without a value in every seed. ``correlation`` is
    Spearman's, or None if it is not meaningful; ``by_size`` has it for each number of
    peers, if there are at least two sizes.
    """

    name: str
    unit: str
    points: tuple[NetworkPoint, ...]
    left_out: int
    correlation: float | None
    by_size: Mapping[int, float]


def spectral_gap_panels(sweep: SweepLines) -> tuple[GapPanel, ...]:
    """Return panels for front time and effective spread, where measured.

    Sweep points that share a topology count once.
    """
    measured = {metric: _first_protocol_values(sweep, metric) for metric in _UNITS}
    networks: dict[object, dict[str, NetworkPoint]] = {}
    for place, gap in _first_protocol_values(sweep, "spectral-gap").items():
        points = {
            metric: NetworkPoint(*sweep.networks[place], gap, values[place])
            for metric, values in measured.items()
            if place in values and values[place].count >= gap.count
        }
        means = ((metric, point.value.mean) for metric, point in points.items())
        networks.setdefault((sweep.networks[place], gap.mean, *means), points)
    return tuple(
        _build_panel(metric, shown, len(networks))
        for metric in _UNITS
        if (shown := [one[metric] for one in networks.values() if metric in one])
    )


def _first_protocol_values(
    sweep: SweepLines, metric: str
) -> dict[Place, SeedStatistics]:
    """Return the first protocol's values; all protocols of a case share a topology."""
    values: dict[Place, SeedStatistics] = {}
    for line in sweep.lines_for_metric(metric):
        values.setdefault(line.group[0], line.after or next(iter(line.worlds.values())))
    return values


def _build_panel(
    metric: str, points: Sequence[NetworkPoint], networks: int
) -> GapPanel:
    by_size = {
        size: rank
        for size in sorted({point.peers for point in points})
        if (rank := _correlation([p for p in points if p.peers == size])) is not None
    }
    return GapPanel(
        name=metric.replace("-", " "),
        unit=_UNITS[metric],
        points=tuple(points),
        left_out=networks - len(points),
        correlation=_correlation(points),
        by_size=by_size if len(by_size) > 1 else {},
    )


def _correlation(points: Sequence[NetworkPoint]) -> float | None:
    from scipy.stats import spearmanr

    # Equal gaps, e.g. of complete graphs, must tie despite rounding errors.
    gaps = [round(point.gap.mean, 9) for point in points]
    values = [point.value.mean for point in points]
    if len(points) < FEWEST or len(set(gaps)) < 2 or len(set(values)) < 2:
        return None
    return float(spearmanr(gaps, values).statistic)
