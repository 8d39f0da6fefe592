"""Output helpers shared by the benchmarks."""

import csv
from collections.abc import Sequence
from pathlib import Path
from typing import Any


def write_table(name: str, rows: Sequence[dict[str, Any]]) -> None:
    """Write rows to ``runs/benchmarks/<name>.csv`` and print the path."""
    place = Path("runs/benchmarks") / f"{name}.csv"
    place.parent.mkdir(parents=True, exist_ok=True)
    with place.open("w", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, list(rows[0]), lineterminator="\n")
        writer.writeheader()
        writer.writerows(
            {
                key: f"{value:.4g}" if isinstance(value, float) else value
                for key, value in row.items()
            }
            for row in rows
        )
    print(f"table: {place}")


def with_lines(
    page: str, head: str, lines: Sequence[str], order: Sequence[tuple[str, ...]]
) -> str:
    """Return a Markdown page with lines added to or replaced in one of its tables.

    The table begins with ``head``. ``order`` lists the leading cells that identify each
    line; other lines are dropped.
    """
    before, rest = page.split(head)
    table, after = f"\n{rest}".split("\n\n", 1)
    known = {
        tuple(line[2:].split(" | ")[: len(order[0])]): line
        for line in (*table.splitlines(), *lines)
    }
    table = "".join(f"{known[key]}\n" for key in order if key in known)
    return f"{before}{head}{table}\n{after}"
