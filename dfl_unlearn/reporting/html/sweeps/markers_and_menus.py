"""Hover texts and menus of a sweep's interactive figures."""

import math
from collections.abc import Sequence

from dfl_unlearn._core import html as h
from dfl_unlearn._core.html import Html
from dfl_unlearn._core.stats import round_up
from dfl_unlearn._core.wording import counted
from dfl_unlearn.evaluation.stream_results import CAPACITY
from dfl_unlearn.reporting.html.document import select_element
from dfl_unlearn.reporting.results.cell import Cell
from dfl_unlearn.reporting.results.combined_guarantee import CombinedGuarantee
from dfl_unlearn.reporting.results.comparison_rows import Column, Row


def format_over_seeds(value: Cell, column: Column, row: Row | None = None) -> str:
    """Format a mean with its standard deviation and its number of seeds."""
    text = column.format_value(value.mean)
    if row and (column.metric == CAPACITY or not math.isfinite(value.mean)):
        return f"{row.text(column)}, {counted(value.total, 'seed')}"
    if value.spread is not None:
        text += f" ± {column.format_deviation(value.spread, value.mean)}"
    text = "≥ " * bool(row and row.is_lower_bound(column)) + text
    some = f"only {value.count} of " * (0 < value.count < value.total)
    return f"{text}, {some}{counted(value.total, 'seed')}"


def format_guarantee(claim: CombinedGuarantee) -> str:
    """Format a guarantee's status and epsilon, which is never rounded down."""
    words = claim.words
    if claim.statement.is_exact:
        return words
    if claim.epsilon is not None:
        return f"{claim.stated()} ({' or '.join(claim.scopes)})"
    if claim.nominal is not None:
        return f"{words}: ε = {round_up(claim.nominal):g} is nominal, not a guarantee"
    return words


def menu_row(*menus: tuple[str, str, Sequence[str], int]) -> Html:
    """Return drop-down menus, each given by its id, label, options and first choice."""
    parts = (
        h.tag(
            "label", label, " ", select_element(dict(enumerate(texts)), first, id=name)
        )
        for name, label, texts, first in menus
    )
    return h.tag("div", *parts, class_="controls")
