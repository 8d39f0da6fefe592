"""What figures are made of: curves, ranges over the peers, and words for claims."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dfl_unlearn.accounting.certificate import Certificate
from dfl_unlearn.store.table import ResultsTable

Floats = NDArray[np.float64]
Integers = NDArray[np.int64]

CLAIM_WORDS: Mapping[str, str] = {
    "exact": "exact",
    "certified": "certified",
    "certified_conditional": "certified, conditional",
    "heuristic": "heuristic",
    "pending": "pending",
    "none": "no claim",
}


@dataclass(frozen=True, eq=False)
class Series:
    """Named points, shape ``(K,)`` each; ``y`` is NaN where none is drawn."""

    name: str
    x: Floats | Integers
    y: Floats


@dataclass(frozen=True)
class PeerRange:
    """Mean, lowest and highest peer of a network; ``claim`` is "" for a yardstick."""

    name: str
    claim: str
    mean: float
    low: float
    high: float


def series_rows(
    curves: Iterable[Series], x: str, y: str, **same: object
) -> Iterator[dict[str, object]]:
    """Yield a row per point: ``same``, the ``series``, and the columns x and y."""
    for curve in curves:
        for at, value in zip(curve.x.tolist(), curve.y.tolist(), strict=True):
            yield {**same, "series": curve.name, x: at, y: value}


def peer_range(name: str, claim: str, values: Floats) -> PeerRange:
    """Return the range of values of shape ``(N,)``; NaN if there are none."""
    if not values.size:
        return PeerRange(name, claim, np.nan, np.nan, np.nan)
    return PeerRange(name, claim, float(values.mean()), values.min(), values.max())


def peer_values(table: ResultsTable, metric: str, world: str) -> Floats:
    """Return a metric at the peers, shape ``(N,)``; empty if one is not finite."""
    rows = table.filter(metric=metric, world=world).rows
    values = np.array([r["value"] for r in rows if r["peer"] >= 0], dtype=np.float64)
    return values if np.isfinite(values).all() else values[:0]


def claim_status(certificate: Certificate | None) -> str:
    """Return a certificate's status, ``none`` where no claim is made."""
    return "none" if certificate is None else certificate.status


def hops_apart(hops: int) -> str:
    """Return a distance in words."""
    return f"{hops} hop{'' if hops == 1 else 's'}"


def evenly_spaced(count: int, most: int) -> Integers:
    """Return at most ``most`` of the numbers below ``count``, with first and last."""
    return np.unique(np.linspace(0, count - 1, min(count, most)).astype(np.int64))


def hop_means(
    rounds: Integers, values: Floats, hops: Integers, most: int, above: float = -np.inf
) -> tuple[Series, ...]:
    """Return means of ``(T', N)`` values by hop distance, where above a threshold."""
    curves = []
    for hop in evenly_spaced(int(hops.max()) + 1, most):
        mean = values[:, hops == hop].mean(axis=1)
        shown = np.where(mean > above, mean, np.nan)
        curves.append(Series(hops_apart(hop), rounds, shown))
    return tuple(curves)


def spans_magnitudes(values: ArrayLike) -> bool:
    """Tell whether values are positive and far enough apart for a logarithmic axis."""
    array = np.asarray(values)
    return bool(array.size and 0 < 20 * array.min() <= array.max())


def level(name: str, value: float, ends: ArrayLike) -> Series:
    """Return a horizontal line between two ends."""
    return Series(name, np.asarray(ends), np.full(2, value))
