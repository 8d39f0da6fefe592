"""Which means of a benchmark lie within a margin of the best one."""

from collections.abc import Collection, Mapping

from dfl_unlearn.evaluation.metrics import Direction
from dfl_unlearn.reporting.results.seed_summaries import Cell

NOISE_FLOOR = "retrain (noise floor)"
# The offset identifies the row, and is too large to reach another replicate's seed.
NOISE_FLOOR_PROTOCOL = {"use": "retrain", "coupled": False, "seed_offset": 1_000_003}
TIE_MARGIN = 0.01
"""Of a fraction; other units tie as printed."""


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

    def loss(cell: Cell) -> float:
        if direction == "retrained":
            return abs(cell.mean - retrained)
        return -cell.mean if direction == "higher" else cell.mean

    if floor is not None and abs(floor.mean - retrained) > margin:
        margin = abs(floor.mean - retrained)
    losses = [loss(cells[row]) for row in best]
    if not losses or not margin:
        return list(best)
    limit = max(*losses, min(losses) + margin + 1e-12)
    return [row for row, cell in cells.items() if loss(cell) <= limit]
