"""Building blocks of figure data: curves, ranges over peers, and status labels."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dfl_unlearn._core import validate
from dfl_unlearn.accounting.guarantee_statement import NO_CLAIM, GuaranteeStatement
from dfl_unlearn.errors import InvalidArgumentError

Floats = NDArray[np.float64]
Integers = NDArray[np.int64]


@dataclass(frozen=True, eq=False)
class Series:
    """A named curve; ``x`` and ``y`` have shape ``(K,)``, and NaN is not drawn."""

    name: str
    x: Floats | Integers
    y: Floats


@dataclass(frozen=True)
class PeerRange:
    """Mean, minimum and maximum over peers, and the models' guarantee."""

    name: str
    claim: GuaranteeStatement
    mean: float
    low: float
    high: float


def series_rows(
    curves: Iterable[Series], x: str, y: str, **same: object
) -> Iterator[dict[str, object]]:
    """Yield one row per point, with ``same``, ``series`` and the columns x and y."""
    for curve in curves:
        for at, value in zip(curve.x.tolist(), curve.y.tolist(), strict=True):
            yield {**same, "series": curve.name, x: at, y: value}


def check_metrics(metrics: Sequence[str], known: list[str]) -> None:
    """Check that a user selected some of the metrics that a figure can show."""
    validate.of_type((list, tuple), why=f"e.g. {known[:1]}", metrics=metrics)
    if not metrics or any(name not in known for name in metrics):
        raise InvalidArgumentError(
            f"metrics: must be some of {', '.join(known)}, got "
            f"{validate.safe_repr(metrics)}; omit it to show the main ones"
        )


def label_with_guarantee(method: str, claim: GuaranteeStatement) -> str:
    """Return a legend label, with the guarantee if the method has a certificate."""
    return method if claim.status in ("", NO_CLAIM) else f"{method} ({claim})"


def format_seeds(counts: Iterable[int], unit: str = "seed") -> str:
    """Format the numbers of seeds behind some results, e.g. ``2 to 3 seeds``."""
    low, *others = sorted(set(counts))
    if others:
        return f"{low} to {others[-1]} {unit}s"
    return f"{low} {unit}{'' if low == 1 else 's'}"


def format_hops(hops: int) -> str:
    """Format a hop count, e.g. ``2 hops``."""
    return f"{hops} hop{'' if hops == 1 else 's'}"


def evenly_spaced_indices(count: int, most: int) -> Integers:
    """Return up to ``most`` even-spaced indices below ``count``, with both ends."""
    return np.unique(np.linspace(0, count - 1, min(count, most)).astype(np.int64))


def means_by_hop_distance(
    rounds: Integers, values: Floats, hops: Integers, most: int, above: float = -np.inf
) -> tuple[Series, ...]:
    """Average ``(T', N)`` values by hop distance; means up to ``above`` become NaN."""
    curves = []
    for hop in evenly_spaced_indices(int(hops.max()) + 1, most):
        mean = values[:, hops == hop].mean(axis=1)
        shown = np.where(mean > above, mean, np.nan)
        curves.append(Series(format_hops(hop), rounds, shown))
    return tuple(curves)


def suits_log_axis(values: ArrayLike) -> bool:
    """Return whether values are positive and spread enough for a logarithmic axis."""
    array = np.asarray(values)
    return bool(array.size and 0 < 20 * array.min() <= array.max())


def horizontal_line(name: str, value: float, ends: ArrayLike) -> Series:
    """Return a horizontal line between two ends."""
    return Series(name, np.asarray(ends), np.full(2, value))
