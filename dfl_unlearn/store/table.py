"""Rows of metric values: filtered, pivoted, printed, written as CSV and Parquet.

One row is one value of one metric, for one peer or the whole network, before a
request, after it, or in the retrained reference. A table knows rows only; pandas is
imported when a frame is asked for.
"""

import csv
import html
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import repeat
from operator import itemgetter
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from dfl_unlearn._base import validate
from dfl_unlearn._files.files import write_file
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.store.columns import (
    ATTACKS,
    COLUMNS,
    EXACT,
    INTEGER_COLUMNS,
    MORE_COLUMNS,
    NETWORK,
    TEXT_COLUMNS,
    WORLDS,
    World,
    checked,
)
from dfl_unlearn.store.summary import Summary, summarized

if TYPE_CHECKING:
    import pandas as pd

__all__ = [
    "ATTACKS",
    "COLUMNS",
    "INTEGER_COLUMNS",
    "MORE_COLUMNS",
    "NETWORK",
    "TEXT_COLUMNS",
    "WORLDS",
    "ResultsTable",
    "Summary",
    "World",
    "harmless",
]

_FORMULA = ("=", "+", "-", "@")
_HEADER = ("metric", "set", "before", "after", "retrained", "worst peer", "spread", "")
_LEFT = (0, 1, 7)


@dataclass(frozen=True, kw_only=True)
class ResultsTable:
    """Metric values, one per row.

    Attributes:
        rows: One mapping per value with the keys ``COLUMNS``, and those of
            ``MORE_COLUMNS`` that are not empty. ``peer`` is -1 for the whole network
            (so is its ``hop``); ``hop`` counts from the requester; ``value`` is
            float64, NaN (or None when given) where there is none.
    """

    rows: tuple[Mapping[str, Any], ...] = ()

    def __post_init__(self) -> None:
        """Check every row and bring its values to plain Python types."""
        object.__setattr__(self, "rows", tuple(checked(row) for row in self.rows))

    @classmethod
    def from_columns(cls, columns: Mapping[str, Sequence[Any]]) -> "ResultsTable":
        """Return a table of columns, which is faster than one of rows.

        Args:
            columns: Equally long lists of plain Python values for all of ``COLUMNS``,
                and any of ``MORE_COLUMNS``.

        Returns:
            The same table as of the rows that they make.
        """
        more = [c for c in MORE_COLUMNS if any(columns.get(c, ()))]
        names = (*COLUMNS, *more)
        lines = zip(*(columns[c] for c in names), strict=True)
        rows = list(map(dict, map(zip, repeat(names), lines)))
        kinds = tuple(set(map(type, columns[c])) for c in names)
        exact = (*EXACT, *(str for _ in more))
        if (
            not set(columns["world"]) <= set(WORLDS)
            or not all(map(all, (columns[c] for c in more)))
            or any(found - {kind} for found, kind in zip(kinds, exact, strict=True))
        ):
            return cls(rows=tuple(rows))
        return cls._of_checked(rows)

    @classmethod
    def _of_checked(cls, rows: Iterable[Mapping[str, Any]]) -> "ResultsTable":
        """Return a table of rows that are as ``__post_init__`` leaves them."""
        table = cls()
        object.__setattr__(table, "rows", tuple(rows))
        return table

    @classmethod
    def concat(
        cls, tables: "Iterable[ResultsTable] | Mapping[str, ResultsTable]"
    ) -> "ResultsTable":
        """Return the rows of several tables, in order.

        Args:
            tables: The tables; given by name, their rows have it as their ``case``.

        Returns:
            One table.
        """
        if not isinstance(tables, Mapping):
            return cls._of_checked(dict(row) for table in tables for row in table.rows)
        named = (
            {**row, "case": name}
            for name, table in tables.items()
            for row in table.rows
        )
        return cls(rows=tuple(named))

    def __len__(self) -> int:
        """Number of rows."""
        return len(self.rows)

    @property
    def columns(self) -> tuple[str, ...]:
        """The columns of frames and files.

        They are ``COLUMNS``; then ``name`` where peers have one, and ``settings`` and
        ``run`` where rows of one case, protocol and request differ in them.
        """
        names = any(self._column("name"))
        about = list(map(itemgetter("case", "protocol", "request"), self.rows))
        groups = len(set(about))
        apart = [
            column
            for column in ("settings", "run")
            if len(set(zip(about, self._column(column), strict=True))) > groups
        ]
        return (*COLUMNS, *(("name",) if names else ()), *apart)

    @property
    def frame(self) -> "pd.DataFrame":
        """A new pandas frame with one row per value and the table's ``columns``."""
        return self._frame(self.columns)

    def to_frame(self) -> "pd.DataFrame":
        """Return ``frame``, under the name that a comparison has for it."""
        return self.frame

    def _cells(self, columns: tuple[str, ...]) -> dict[str, list[Any]]:
        return {c: self._column(c) for c in columns}

    def _column(self, name: str) -> list[Any]:
        if name in COLUMNS:
            return list(map(itemgetter(name), self.rows))
        return [row.get(name, "") for row in self.rows]

    def _frame(self, columns: tuple[str, ...]) -> "pd.DataFrame":
        import pandas as pd

        cells = self._cells(columns)
        texts = [c for c in columns if c in TEXT_COLUMNS or c in MORE_COLUMNS]
        types = dict.fromkeys(INTEGER_COLUMNS, "int64") | {"value": "float64"}
        frame = pd.DataFrame(cells, columns=list(columns))
        return frame.astype(dict.fromkeys(texts, "str") | types)

    def filter(self, **columns: Any) -> "ResultsTable":
        """Return the rows whose columns have the given values.

        Args:
            **columns: A value, or a list, tuple or set of allowed values, per column.

        Returns:
            A table, possibly empty.
        """
        _known(tuple(columns))
        wanted = {
            c: set(v) if isinstance(v, list | tuple | set | frozenset) else {v}
            for c, v in columns.items()
        }
        rows: Sequence[Mapping[str, Any]] = self.rows
        for column, values in wanted.items():
            rows = [row for row in rows if row.get(column, "") in values]
        return self._of_checked(map(dict, rows))

    def pivot(
        self, index: str | Sequence[str], columns: str | Sequence[str]
    ) -> "pd.DataFrame":
        """Return the values spread over two axes; replicates are averaged.

        Replicates differ in the seed alone (and in the peer, over hops). A protocol
        that was tried with several settings is shown with those that differ, as
        ``newton-fisher epsilon=0.01``. Whatever else differs in a cell (the world, the
        metric, the request, the run) becomes a further level of the columns.

        Args:
            index: Column or columns whose values name the rows.
            columns: Column or columns whose values name the columns.

        Returns:
            A frame of means. A pivot by ``peer``, ``name`` or ``hop`` uses the rows of
            peers, any other one the rows of the whole network, so that no value counts
            twice.

        Raises:
            InvalidArgumentError: If a column is unknown, or values of one seed differ
                in nothing that the table knows.
        """
        from dfl_unlearn.store.pivot import pivoted

        down, across = _names(index), _names(columns)
        _known(down + across)
        by_peer = {"peer", "name", "hop"} & {*down, *across}
        chosen = (row for row in self.rows if (row["peer"] == NETWORK) != bool(by_peer))
        frame = ResultsTable(rows=tuple(chosen))._frame((*COLUMNS, *MORE_COLUMNS))
        return pivoted(frame, down, across)

    def to_csv(self, path: str | Path) -> Path:
        """Write the rows as CSV, whole or not at all.

        Texts that a spreadsheet would run as a formula get a leading apostrophe, and
        control characters are left out; a value that is not finite is written as
        ``nan``, ``inf`` or ``-inf``.

        Args:
            path: The file; its folder exists.

        Returns:
            The path.
        """
        path = Path(path)
        write_file(path, _csv(self._cells(self.columns)))
        return path

    def to_parquet(self, path: str | Path) -> Path:
        """Write the rows as Parquet, whole or not at all.

        Args:
            path: The file; its folder exists.

        Returns:
            The path.
        """
        path = Path(path)
        write_file(path, _parquet(self._cells(self.columns)))
        return path

    def _to_both(self, csv: Path, parquet: Path) -> None:
        """Do ``to_csv`` and ``to_parquet``, looking through the rows once."""
        cells = self._cells(self.columns)
        write_file(csv, _csv(cells))
        write_file(parquet, _parquet(cells))

    def summary(self) -> tuple[Summary, ...]:
        """Return one line per metric and set of every case, protocol and request.

        A membership attack's values are withheld where the reference's is absent. Rows
        of different settings or runs are never put together.

        Returns:
            The lines, in the order in which the rows name them.
        """
        return summarized(self.rows)

    def __repr__(self) -> str:
        """Return the number of rows; ``str`` gives their summary."""
        return f"ResultsTable({len(self.rows)} rows)"

    def __str__(self) -> str:
        """Return the summary as aligned text."""
        blocks = []
        for title, lines in self._blocks():
            cells = [_HEADER, *(line.texts() for line in lines)]
            widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
            text = [
                "  ".join(
                    c.ljust(w) if k in _LEFT else c.rjust(w)
                    for k, (c, w) in enumerate(zip(line, widths, strict=True))
                ).rstrip()
                for line in cells
            ]
            blocks.append("\n".join([title, *text]))
        return "\n\n".join(blocks) or "no results"

    def _repr_html_(self) -> str:
        """Return the summary as HTML tables, every text escaped."""
        parts = []
        for title, lines in self._blocks():
            head = "".join(f"<th>{c}</th>" for c in _HEADER)
            body = "".join(
                "<tr>"
                + "".join(f"<td>{html.escape(c)}</td>" for c in line.texts())
                + "</tr>"
                for line in lines
            )
            parts.append(
                f"<table><caption>{html.escape(title)}</caption>"
                f"<thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>"
            )
        return "".join(parts) or "<p>no results</p>"

    def _blocks(self) -> list[tuple[str, list[Summary]]]:
        blocks: dict[str, list[Summary]] = {}
        for line in self.summary():
            blocks.setdefault(line.title, []).append(line)
        return list(blocks.items())


def harmless(text: str) -> str:
    """Return text that no spreadsheet runs as a formula, without control letters."""
    text = validate.clean(text)
    return f"'{text}" if text.startswith(_FORMULA) else text


def _csv(cells: Mapping[str, list[Any]]) -> bytes:
    written = [_in_csv(name, column) for name, column in cells.items()]
    return "\n".join(map(",".join, [cells, *zip(*written, strict=True), ()])).encode()


def _parquet(cells: Mapping[str, list[Any]]) -> bytes:
    import pyarrow as pa
    from pyarrow.parquet import write_table

    kinds = dict.fromkeys(INTEGER_COLUMNS, pa.int64()) | {"value": pa.float64()}
    arrays = {
        name: pa.array(column, kinds.get(name, pa.large_string()), from_pandas=True)
        for name, column in cells.items()
    }
    buffer = pa.BufferOutputStream()
    write_table(pa.table(arrays), buffer)
    return bytes(buffer.getvalue())


def _in_csv(name: str, column: list[Any]) -> Iterable[str]:
    """Return a column's cells as they are written; equal ones are written once."""
    if name == "value":
        return map(repr, column)
    cells = list(set(column))
    texts = [harmless(cell) if isinstance(cell, str) else cell for cell in cells]
    lines: list[str] = []
    writer = csv.writer(SimpleNamespace(write=lines.append), lineterminator="\n")
    writer.writerows((text, "") for text in texts)  # alone, an empty one is quoted
    written = {cell: line[:-2] for cell, line in zip(cells, lines, strict=True)}
    return map(written.__getitem__, column)


def _names(columns: str | Sequence[str]) -> tuple[str, ...]:
    return (columns,) if isinstance(columns, str) else tuple(columns)


def _known(columns: tuple[str, ...]) -> None:
    for column in columns:
        if column not in (*COLUMNS, *MORE_COLUMNS):
            raise InvalidArgumentError(
                f"column: must be one of {', '.join((*COLUMNS, *MORE_COLUMNS))}, "
                f"got {validate.show(column)}"
            )
