"""Which rows of a table compete, and which are best in a column or tie with those."""

from collections.abc import Collection, Mapping
from decimal import Decimal
from typing import Any

from dfl_unlearn.evaluation.metrics import Direction
from dfl_unlearn.reporting.results.cell import Cell

NOISE_FLOOR = "retrain (noise floor)"
# The offset identifies the row, and is too large to reach another replicate's seed.
NOISE_FLOOR_PROTOCOL = {"use": "retrain", "coupled": False, "seed_offset": 1_000_003}
TIE_MARGIN = 0.01
"""Of a fraction; other units tie as printed."""
_NOT_COMPETING = ("retrain", "fast-retrain", "dp-gossip")  # the last does nothing


def competes(method: str) -> bool:
    """Return whether a protocol is more than a reference, whatever its settings."""
    return method.partition(" ")[0] not in _NOT_COMPETING


def best_rows(
    printed: Mapping[int, Decimal | None],
    direction: Direction | None,
    retrained: Decimal | None,
) -> list[int]:
    """Return all rows with the best value; none if there is nothing to compare.

    Args:
        printed: Each competing row's value as printed; None if it is not comparable.
        direction: Where the column is best.
        retrained: The retrained model's value as printed, or None.
    """
    target = retrained if direction == "retrained" else Decimal(0)
    if direction is None or target is None or len(printed) < 2:
        return []
    losses = {
        row: _loss(value, direction, target)
        for row, value in printed.items()
        if value is not None
    }
    return [row for row, loss in losses.items() if loss == min(losses.values())]


def describe_ties(*, replicated: bool, noise_floor: bool) -> str:
    """Return what the marks of a table mean; "" if it has no measure of noise."""
    floor = ", or within the noise floor" * noise_floor
    rule = f"the best mean, and percentages within one point of it{floor}"
    return rule if replicated or noise_floor else ""


def with_ties(
    best: Collection[int],
    cells: Mapping[int, Cell],
    *,
    direction: Direction | None,
    retrained: float,
    floor: Cell | None,
    margin: float = TIE_MARGIN,
) -> list[int]:
    """Return the best rows of a column and those that tie with them.

    Args:
        best: The rows with the best mean.
        cells: The cell of each row that may be marked.
        direction: Where the column is best.
        retrained: The retrained model's value, which is taken as fixed; NaN if none.
        floor: The cell of an independently seeded retraining, or None.
        margin: The largest difference that ties, unless the floor's is larger.
    """
    if floor is not None and abs(floor.mean - retrained) > margin:
        margin = abs(floor.mean - retrained)
    if not best or not margin:
        return list(best)
    losses = {
        row: _loss(cell.mean, direction, retrained) for row, cell in cells.items()
    }
    leading = [losses[row] for row in best]
    limit = max(*leading, min(leading) + margin + 1e-12)
    return [row for row, loss in losses.items() if loss <= limit]


def _loss(value: Any, direction: Direction | None, retrained: Any) -> Any:
    """Return a value on a scale on which lower is better."""
    if direction == "retrained":
        return abs(value - retrained)
    return -value if direction == "higher" else value
