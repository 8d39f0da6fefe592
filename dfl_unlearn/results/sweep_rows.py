"""The metric rows of many cases as columns: read fast, and checked all the same.

A sweep has millions of rows where a run has thousands. They are columns here, and
become mappings only where a ``ResultsTable`` is asked for.
"""

import json
import math
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._base import validate
from dfl_unlearn._files.damage import understood
from dfl_unlearn.errors import StoreCorruptError
from dfl_unlearn.results.sweep_cases import Case
from dfl_unlearn.results.sweep_protocols import Attempt, row_names
from dfl_unlearn.store.folder import RunFolder
from dfl_unlearn.store.table import COLUMNS, INTEGER_COLUMNS, TEXT_COLUMNS, WORLDS

if TYPE_CHECKING:
    import pandas as pd

RESULTS = "results.jsonl"
NAME = "name"
"""Column that rows of peers have in networks with names of their own."""
KEY = ("case", "protocol", "request", "world", "set", "metric", "peer")
"""Columns that name a row: no two rows have the same values in all of them."""


@dataclass(frozen=True, eq=False)
class CaseRows:
    """The metric rows of one case.

    Attributes:
        attempts: The attempts that they are of.
        columns: Numbers, or for a column of texts places in its ``texts``.
        texts: The different values of each such column.
    """

    attempts: tuple[Attempt, ...]
    columns: Mapping[str, NDArray[Any]]
    texts: Mapping[str, Sequence[str]]

    @classmethod
    def read(cls, case: Case, attempts: Sequence[Attempt]) -> "CaseRows":
        """Read and check the rows of a complete case."""
        columns, texts = {}, {}
        for column, values in _columns(case, attempts).items():
            if column in TEXT_COLUMNS or column == NAME:
                places = {text: k for k, text in enumerate(dict.fromkeys(values))}
                texts[column] = list(places)
                values = list(map(places.__getitem__, values))
            kind = np.float64 if column == "value" else np.int64
            columns[column] = np.array(values, dtype=kind)
        return cls(tuple(attempts), columns, texts)


def read_rows(
    cases: Iterable[tuple[Case, Sequence[Attempt]]],
    ahead: Mapping[str, CaseRows] | None = None,
) -> "pd.DataFrame":
    """Read the metric rows of complete cases.

    Args:
        cases: Complete cases, with the attempts in each.
        ahead: Those that were read already, by name.

    Returns:
        The columns ``COLUMNS``, texts as categories, and ``name`` where a network has
        names of its own. ``case`` and ``seed`` are the sweep's; ``protocol`` is an
        attempt's name. A value that is not finite is NaN, ``inf`` or ``-inf``.

    Raises:
        StoreCorruptError: If a line is damaged, or a row lacks a value.
    """
    import pandas as pd

    codes: dict[str, dict[str, int]] = {column: {} for column in (*TEXT_COLUMNS, NAME)}
    parts: dict[str, list[NDArray[Any]]] = {column: [] for column in (*COLUMNS, NAME)}
    for case, attempts in cases:
        rows = (ahead or {}).get(case.name) or CaseRows.read(case, attempts)
        for column, values in rows.columns.items():
            if (known := codes.get(column)) is not None:
                places = [known.setdefault(t, len(known)) for t in rows.texts[column]]
                values = np.array(places, dtype=np.int64)[values]
            parts[column].append(values)
    if set(codes[NAME]) <= {""}:
        del parts[NAME]
    joined = {
        column: np.concatenate(part) if part else np.empty(0, np.int64)
        for column, part in parts.items()
    }
    frame = pd.DataFrame(
        {
            column: pd.Categorical.from_codes(
                values, pd.Index(list(codes[column]), dtype="str")
            )
            if column in codes
            else values.astype("float64" if column == "value" else "int64")
            for column, values in joined.items()
        }
    )
    _refuse_repeated(frame)
    return frame


def _columns(case: Case, attempts: Sequence[Attempt]) -> dict[str, list[Any]]:
    """Return a case's metric rows by column, each value of its kind."""
    root = RunFolder(case.folder).root  # refuses links
    with understood(root / RESULTS):
        rows = [row for row in _lines(root / RESULTS) if row["type"] == "metric"]
        columns = {c: list(map(itemgetter(c), rows)) for c in COLUMNS}
        columns[NAME] = [row.get(NAME, "") for row in rows]
        columns["value"] = [_value(row) for row in rows]
        for names, kind in (((*TEXT_COLUMNS, NAME), str), (INTEGER_COLUMNS, int)):
            for name in names:
                _check_types(kind, name, columns[name])
        if not set(columns["world"]) <= set(WORLDS):
            raise ValueError(f"the worlds {sorted(set(columns['world']))}")
        columns["protocol"] = row_names(rows, attempts)
    columns["case"] = [case.name] * len(rows)
    columns["seed"] = [case.seed] * len(rows)
    return columns


def _lines(place: Path) -> list[dict[str, Any]]:
    """Return the records of a file of checked lines that nobody writes any more.

    As ``LineFile.records``, but the lines are parsed together, which is three times as
    fast, and a line cut short is damage: the case was complete.

    Raises:
        StoreCorruptError: If the file is gone, or a line does not match its checksum.
    """
    try:
        content = place.read_bytes()
    except FileNotFoundError as error:
        raise StoreCorruptError(
            f"{place}: must be there, since the case is complete, got no such file; "
            f"remove the folder {place.parent.name} and run the sweep again, which "
            "runs that case alone"
        ) from error
    bodies = []
    for number, line in enumerate(content.splitlines(), start=1):
        body = line[9:]
        if line[:9] != b"%08x " % zlib.crc32(body):
            raise StoreCorruptError(
                f"{place}: line {number} must match its checksum, got "
                f"{validate.show(line[:40])}; the file was changed or damaged: remove "
                f"the folder {place.parent.name} and run the sweep again, which runs "
                "that case alone"
            )
        bodies.append(body)
    records: list[dict[str, Any]] = json.loads(b"[" + b",".join(bodies) + b"]")
    return records


def _value(row: Mapping[str, Any]) -> float:
    """Return a row's value; what JSON has no number for stands in its note."""
    value = row["value"]
    if type(value) is float:
        return value
    if value is None:
        note = row.get("note")
        return float(note) if note in ("inf", "-inf") else math.nan
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(f"value is {validate.show(value)}, not a number")
    return float(value)


def _check_types(kind: type, name: str, values: Sequence[object]) -> None:
    """Check a column's kind."""
    wrong = (
        [v for v in values if type(v) is not kind]
        if set(map(type, values)) - {kind}
        else []
    )
    if wrong:
        raise TypeError(f"{name} is {validate.show(wrong[0])}, not a {kind.__name__}")


def _refuse_repeated(frame: "pd.DataFrame") -> None:
    """Check that no two rows say the same of a case."""
    repeated = frame.duplicated(list(KEY))
    if repeated.any():
        row = frame[repeated].iloc[0]
        words = ", ".join(f"{c} {row[c]!r}" for c in KEY)
        raise StoreCorruptError(
            f"{RESULTS}: must have one row per {', '.join(KEY)}, got two with {words}; "
            "remove the case's folder and run the sweep again, which runs it alone"
        )
