"""Aggregation of a sweep's rows over seeds: mean, standard deviation, count, worst.

Operations on the peers' rows are vectorized: 200 cases of 64 peers give a million.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.evaluation.tables.before_after_summary import ranking_direction
from dfl_unlearn.evaluation.tables.metric_table import ATTACKS, NETWORK
from dfl_unlearn.evaluation.tables.row_schema import INFLUENCE_MODE
from dfl_unlearn.evaluation.twin.controls import AGAINST_TWIN
from dfl_unlearn.reporting.results.combined_guarantee import CombinedGuarantee, largest
from dfl_unlearn.reporting.results.influence_notes import is_mixed, joined_modes
from dfl_unlearn.reporting.results.sweep_labels_and_certificates import Attempt
from dfl_unlearn.unlearning.cost import TIME

if TYPE_CHECKING:
    import pandas as pd

LARGEST = ("epsilon-spent",)
"""Metrics that are bounds, and so are aggregated by maximum instead of mean."""

_LINE = ("protocol", "request", "world", "set", "metric", "unit")
_SAME = ("case", "protocol", "request", "set", "metric", "unit", "peer")
_RETAINED = "retained_epsilon"
_NO_REQUEST = CombinedGuarantee()
VALUES = (
    "claim",
    "nominal_epsilon",
    "mean",
    "spread",
    "count",
    "asked",
    "worst",
    "peer_spread",
    "peer_worst",
    "how",
    "note",
)


@dataclass(frozen=True, kw_only=True)
class Cell:
    """Mean and sample standard deviation of the ``count`` finite of ``total`` values.

    Either is NaN if there are too few. For a bound, ``mean`` is the maximum.
    """

    mean: float
    std: float
    count: int
    total: int


def aggregate_seeds(samples: Iterable[tuple[str, Sequence[float]]]) -> list[Cell]:
    """Return a cell for each metric and its values; all tables and figures use this."""
    import pandas as pd

    samples = list(samples)
    values = pd.Series([x for _, each in samples for x in each], dtype="float64")
    numbers = np.repeat(np.arange(len(samples)), [len(each) for _, each in samples])
    groups = values.where(np.isfinite(values)).groupby(numbers)
    return [
        Cell(
            mean=float(np.max(each)) if metric in LARGEST else mean,
            std=math.nan if metric in LARGEST else std,
            count=count,
            total=len(each),
        )
        for (metric, each), mean, std, count in zip(
            samples, groups.mean(), groups.std(), groups.count(), strict=True
        )
    ]


def summarize_over_seeds(
    rows: "pd.DataFrame",
    point_numbers: Mapping[str, int],
    points: "pd.DataFrame",
    attempts: Mapping[tuple[int, str, str], Sequence[Attempt]],
) -> "pd.DataFrame":
    """Return one row per point, protocol, request, world, set and metric.

    Args:
        rows: Metric rows, with categorical string columns.
        point_numbers: Index of the point of every requested case.
        points: Leading columns, one row per point.
        attempts: Those of all seeds, by point, protocol and request.

    Returns:
        The columns of ``points``, ``protocol``, ``request``, ``world``, ``set``,
        ``metric``, ``unit`` and ``VALUES``.
    """
    import pandas as pd

    rows = _add_reference_gap(rows)
    rows["point"] = rows["case"].map(point_numbers).astype("int64")
    finite = np.isfinite(rows["value"])
    rows["infinite"] = np.isinf(rows["value"]) & ~rows["withheld"]
    rows["extreme"] = rows["value"].mask(rows["withheld"])
    rows["value"] = rows["value"].where(finite & ~rows["withheld"])
    by = ["point", *_LINE]
    network, peers = rows[rows["peer"] == NETWORK], rows[rows["peer"] != NETWORK]
    groups = network.groupby(by, sort=False, observed=True)
    lines = groups.size().to_frame("rows")
    seeds = grouped(zip(groups.ngroup(), network["value"], strict=True)).values()
    cells = aggregate_seeds(
        zip(lines.index.get_level_values("metric"), seeds, strict=True)
    )
    lines["mean"] = np.array([cell.mean for cell in cells], dtype=float)
    lines["spread"] = np.array([cell.std for cell in cells], dtype=float)
    lines["count"] = np.array([cell.count for cell in cells], dtype=np.int64)
    lines["withheld"] = groups["withheld"].any()
    lines["infinite"] = groups["infinite"].sum()
    lines["worst"] = _worst_per_group(network, by)
    each = peers.groupby(["case", *by], sort=False, observed=True)
    known = each["value"].std(ddof=0).mask(each["infinite"].any())
    spreads = known.groupby(by, sort=False, observed=True).mean()
    lines["peer_spread"] = spreads.reindex(lines.index)
    lines["peer_worst"] = _worst_per_group(peers, by).reindex(lines.index)
    lines = lines.reset_index()
    lines["how"] = np.where(lines["metric"].isin(LARGEST), "max", "mean")
    keys = list(zip(lines["point"], lines["protocol"], lines["request"], strict=True))
    combined = {key: CombinedGuarantee.of(own) for key, own in attempts.items()}
    claims = [
        combined.get(key, _NO_REQUEST) if world == "after" else _NO_REQUEST
        for key, world in zip(keys, lines["world"], strict=True)
    ]
    lines["claim"] = [claim.status for claim in claims]
    epsilons = [largest((claim.epsilon, claim.nominal)) for claim in claims]
    lines["nominal_epsilon"] = np.array(epsilons, dtype=float)
    lines[_RETAINED] = np.array([c.retained_epsilon for c in claims], dtype=float)
    private = [_RETAINED] * bool(lines[_RETAINED].notna().any())
    told = "infinite in " + lines["infinite"].astype(str)
    told = told + " of " + lines["rows"].astype(str) + " seeds"
    told = told.where(lines["infinite"] > 0, "")
    bounded = {k for k in attempts if any(a.time_is_lower_bound for a in attempts[k])}
    is_bound = (lines["metric"] == TIME) & np.array([k in bounded for k in keys], bool)
    told = told.mask(is_bound, "lower bound")
    lines["note"] = told.mask(lines["withheld"], "no reference")
    traced = [INFLUENCE_MODE] * (INFLUENCE_MODE in rows)
    if traced:
        modes = network[INFLUENCE_MODE].astype("str").groupby(groups.ngroup())
        lines[INFLUENCE_MODE] = modes.agg(joined_modes).to_numpy()
        lines["note"] = [
            "; ".join(filter(None, (note, "mixed modes" * is_mixed(mode))))
            for note, mode in zip(lines["note"], lines[INFLUENCE_MODE], strict=True)
        ]
    lines["asked"] = lines["point"].map(pd.Series(point_numbers).value_counts())
    front = points.loc[lines["point"]].reset_index(drop=True)
    lines["refuted"] = [claim.statement.is_refuted for claim in claims]
    lines["guarantee"] = [str(claim.statement) for claim in claims]
    stated = ["refuted", "guarantee"] if lines["refuted"].any() else ["guarantee"]
    worded = (*_LINE, "how", "note", "claim", "guarantee")
    texts = lines.astype(dict.fromkeys(worded, "str"))
    return front.join(texts[[*_LINE, *VALUES, *private, *traced, *stated]])


def _add_reference_gap(rows: "pd.DataFrame") -> "pd.DataFrame":
    """Add ``gap`` (to the same case's and peer's reference) and ``withheld``."""
    same = list(_SAME)
    known = rows.loc[rows["world"] == "reference", [*same, "value"]]
    known = known.rename(columns={"value": "reference"})
    rows = rows.merge(known, on=same, how="left")
    reference = rows["reference"].where(np.isfinite(rows["reference"]))
    attack = rows["metric"].map(lambda name: name.startswith(ATTACKS)).astype(bool)
    network = rows.loc[rows["peer"] == NETWORK, [*same[:-1], "world"]].assign(
        known=reference[rows["peer"] == NETWORK].notna()
    )
    rows = rows.merge(network, on=[*same[:-1], "world"], how="left")
    unknown = ~rows.pop("known").fillna(False).astype(bool)
    rows["withheld"] = attack & unknown & rows["value"].notna()
    rows["gap"] = (rows["value"] - reference).abs()
    return rows.drop(columns=["reference"])


def _worst_per_group(rows: "pd.DataFrame", by: list[str]) -> "pd.Series[float]":
    """Return each group's worst value (the first on ties); it may be infinite."""
    rows = rows[rows["extreme"].notna()]
    paired = rows["gap"].notna() & (rows["world"] != "reference")
    paired = paired.groupby([rows[c] for c in by], observed=True).transform("all")
    kinds = rows[["metric", "set", "unit"]].assign(paired=paired)
    directions = [
        ranking_direction(metric, over, unit, has_reference=has_reference)
        for metric, over, unit, has_reference in kinds.drop_duplicates().to_numpy()
    ]
    kind = kinds.groupby(list(kinds.columns), sort=False, observed=True).ngroup()
    direction = np.array(directions, dtype=str)[kind.to_numpy()]
    lowest, by_gap = direction == "higher", direction == "retrained"
    # No retrained model remembers the forget set, so its rows just give the highest.
    lowest &= ((rows["world"] != "reference") | (rows["set"] != "forget")).to_numpy()
    value = rows["extreme"]
    badness = value.where(~lowest, -value).where(~by_gap, rows["gap"])
    badness = badness.mask(rows["metric"].isin(AGAINST_TWIN), value.abs())
    first = rows.assign(badness=badness).sort_values(
        "badness", ascending=False, kind="stable"
    )
    return first.drop_duplicates(by).set_index(by)["extreme"]
