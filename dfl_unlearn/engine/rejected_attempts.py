"""Log of unlearning attempts that were rejected because of the forget set's contents.

Whether a model stays within a public bound depends on the forget set. A user who then
retries with another bound or protocol makes a data-dependent choice, so the noise scale
or the protocol's name leaks information about the forget set. A run therefore logs such
rejections, also in its folder if it has one, and later certificates that cover any of
the same samples list this as an assumption.
"""

import logging
from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn._core.files.checksummed_lines import (
    append_line,
    decode_line,
    encode_line,
)
from dfl_unlearn.errors import StoreWriteError

FILE = "refusals.jsonl"
ASKED_AGAIN = Assumption(
    name="settings that do not follow from a refusal",
    value="an earlier attempt on these samples was rejected",
    source="assumed",
    note="whether a bound holds depends on the forget set, so settings chosen after a "
    "rejection may depend on it too; fix all bounds before the first attempt",
)
"""Assumption added to a certificate after a rejection on the same samples."""

HINDSIGHT = (
    "whether it holds depends on the forget set, so any later guarantee for these "
    "samples is conditional"
)
"""Suffix of the error message of such a rejection."""

_log = logging.getLogger(__name__)

_Rows = frozenset[int] | None  # None: unknown, so it may be any samples
_DAMAGED: tuple[_Rows, str] = (None, "a damaged line")


class Refusals:
    """Attempts that were rejected because of the contents of their forget set.

    The log is shared by all copies of a run and all readers of the same folder. It is
    also written to the file ``path``, unless that is None.
    """

    def __init__(self, path: Path | None = None) -> None:
        """Load the log from ``path``; None keeps it in memory only."""
        self.path = path
        self._noted: list[tuple[_Rows, str]] = list(_read_entries(path))
        self._planned: frozenset[str] = frozenset()
        if _DAMAGED in self._noted:
            _log.warning(
                "%s: has a corrupt line, which is treated as covering all samples", path
            )

    def kept_in(self, path: Path) -> Refusals:
        """Return this log merged into the file ``path`` and bound to that file."""
        found = Refusals(path)
        for known in self._entries():
            if known not in found._noted:
                found._add(*known)
        return found

    def planned(self, attempts: Iterable[str]) -> Refusals:
        """Return a view of the log that ignores attempts fixed in advance."""
        found = Refusals()
        found.path, found._noted = self.path, self._noted
        found._planned = frozenset(attempts)
        return found

    def note(
        self,
        rows: NDArray[np.int64],
        attempt: str,
        *,
        stored: NDArray[np.int64] | None = None,
    ) -> None:
        """Log that an attempt was rejected; ``stored`` limits the rows in the file."""
        if stored is None or len(stored) == len(rows):
            self._add(frozenset(rows.tolist()), attempt)
            return
        self._noted.append((frozenset(rows.tolist()), attempt))
        if len(stored):
            self._add(frozenset(stored.tolist()), attempt)

    def conditions(self, rows: NDArray[np.int64]) -> list[Assumption]:
        """Return ``[ASKED_AGAIN]`` if an attempt on any of ``rows`` was rejected."""
        counted = (gone for gone, what in self._entries() if what not in self._planned)
        asked = rows.tolist()
        again = any(gone is None or not gone.isdisjoint(asked) for gone in counted)
        return [ASKED_AGAIN] if again else []

    def _entries(self) -> list[tuple[_Rows, str]]:
        """Return all entries, including those logged by other readers of the folder."""
        self._noted += [
            new for new in _read_entries(self.path) if new not in self._noted
        ]
        return self._noted

    def _add(self, rows: _Rows, attempt: str) -> None:
        self._noted.append((rows, attempt))
        if self.path is None:
            return
        named = None if rows is None else sorted(rows)
        line = encode_line(FILE, {"rows": named, "attempt": attempt})
        before = self.path.read_bytes() if self.path.is_file() else b""
        if before and not before.endswith(b"\n"):
            line = b"\n" + line  # the last line was truncated
        try:
            append_line(self.path, line, durable=True, private=True)
        except StoreWriteError as error:
            _log.warning("could not log a rejected attempt: %s", error)


def _read_entries(path: Path | None) -> Iterator[tuple[_Rows, str]]:
    """Yield the entries of a log file; a corrupt line covers unknown samples."""
    if path is None or not path.is_file():
        return
    for line in path.read_bytes().splitlines(keepends=True):
        match decode_line(line):
            case {"rows": list() as rows, "attempt": str() as attempt}:
                yield frozenset(rows), attempt
            case {"rows": None, "attempt": str() as attempt}:
                yield None, attempt
            case _:
                yield _DAMAGED
