"""Figure data from a sweep's table of methods and metrics."""

from dataclasses import replace

from dfl_unlearn.reporting.results.benchmark_table import BenchmarkTable, Block
from dfl_unlearn.reporting.results.figure_data.method_styles import (
    MethodStyle,
    method_styles,
)
from dfl_unlearn.reporting.results.figure_data.sweep_filters import (
    Where,
    matching,
    with_full_names,
)


def table_styles(table: BenchmarkTable) -> dict[str, MethodStyle]:
    """Return the colour and marker of every method in a table."""
    rows = (row for block in table.blocks for row in block.rows)
    return method_styles(row.method for row in rows if row.world == "after")


def selected_blocks(table: BenchmarkTable, where: Where) -> list[Block]:
    """Return the settings and methods that pass a filter, with their reference rows."""
    where = with_full_names(table.view, where, keep=["request"])  # a table words these
    named = [d for d in (table.view.dimensions if where else ()) if d.name in where]
    settings = [
        {d.name: block.value(d, row) for d in named}
        | {**block.setting, "protocol": row.method}
        for block in table.blocks
        for row in block.rows
        if row.world == "after"
    ]
    kept, blocks = iter(matching(table.view, settings, where)), []
    for block in table.blocks:
        rows = tuple(row for row in block.rows if row.world != "after" or next(kept))
        if any(row.world == "after" for row in rows):
            blocks.append(replace(block, rows=rows))
    return blocks
