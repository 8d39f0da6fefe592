"""The identity of samples: their positions in the user's source, and their ids."""

import numbers
import re
import unicodedata
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from decimal import Decimal
from typing import Any
from uuid import UUID

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core.integer_text import as_integer

Index = NDArray[np.int64]
Texts = NDArray[np.object_]

ELSEWHERE = -1
"""Entry of ``test_origin`` for a test sample that is not from the training source."""
_ZERO_PADDED = re.compile(r"[+-]?0[0-9]")
_BINARY_ID = re.compile(r"bytes:((?:[0-9a-f]{2})+)")


@dataclass(frozen=True, kw_only=True, eq=False)
class SourceRecords:
    """The source to which ``PeerData.origin`` refers.

    Arrays by position cover the samples of peers that joined, too. Arrays by test
    sample are in the order of ``test_owner``, so they include removed test samples.

    Attributes:
        name: The source in a sentence, e.g. ``the table``.
        rows: Its number of rows, including held-out and unused ones.
        train_origin: Position of each training sample before the partition.
        test_origin: Position of each test sample, or ``ELSEWHERE``.
        id_column: The column that names the records, or None.
        ids: The id at each position, or "" if it is not known; None without ids.
        test_ids: The id of each test sample, likewise.
        checksums: The checksum at each position (see ``data.sample_checksums``); None
            if they follow from the samples as they are stored.
        test_checksums: The checksum of each test sample, likewise.
        sampled: Whether ``Dataset.subset`` has chosen the training set.
        listed: Whether the partition ``lists`` has set the order of the samples.
        ambiguous: Whether the peers' samples were selected from datasets that are not
            known to be the same, so that a position does not identify a record.
        split_seed: The seed of a table whose records were placed by their ids alone;
            otherwise None.
        by_labels: Whether labels decided which rows of a table or an array file are
            held out, or which peer gets a table's rows.
        caveat: Why the user may count the rows differently, or "".
    """

    name: str
    rows: int
    train_origin: Index = field(repr=False)
    test_origin: Index = field(repr=False)
    id_column: str | None = None
    ids: Texts | None = field(default=None, repr=False)
    test_ids: Texts | None = field(default=None, repr=False)
    checksums: Index | None = field(default=None, repr=False)
    test_checksums: Index | None = field(default=None, repr=False)
    sampled: bool = False
    listed: bool = False
    ambiguous: bool = False
    caveat: str = ""
    split_seed: int | None = None
    by_labels: bool = field(default=False, metadata={"derived": True})

    @classmethod
    def in_order(cls, name: str, rows: int, tests: int) -> SourceRecords:
        """Describe a source that is the training set itself."""
        return cls(
            name=name,
            rows=rows,
            train_origin=np.arange(rows),
            test_origin=np.full(tests, ELSEWHERE),
        )

    def without_tests(self, tests: int) -> SourceRecords:
        """Return the records for another test set, of samples from elsewhere."""
        elsewhere = np.full(tests, ELSEWHERE)
        return replace(self, test_origin=elsewhere, test_ids=None, test_checksums=None)

    def taking(self, train: Index, test: Index) -> SourceRecords:
        """Return the records of a subset of the training and the test samples."""
        ids, sums = self.test_ids, self.test_checksums
        return replace(
            self,
            train_origin=self.train_origin[train],
            test_origin=self.test_origin[test],
            test_ids=None if ids is None else ids[test],
            test_checksums=None if sums is None else sums[test],
            split_seed=None,
            sampled=self.sampled or len(train) < len(self.train_origin),
        )


def find(wanted: Index, available: Index) -> Index:
    """Return the first index of each wanted number among the available ones, or -1."""
    if not len(available):
        return np.full(len(wanted), -1)
    order = np.argsort(available, kind="stable")
    at = order[np.searchsorted(available, wanted, sorter=order) % len(order)]
    return np.where(available[at] == wanted, at, -1)


def by_position(values: NDArray[Any], origin: Index, rows: int) -> NDArray[Any]:
    """Arrange one value per sample by position; other positions get 0 or ""."""
    size = max(rows, int(origin.max(initial=-1)) + 1)
    arranged = np.full(size, "" if values.dtype == object else 0, values.dtype)
    arranged[origin] = values
    return arranged


def id_values(ids: Any) -> list[Any]:
    """Return one or several ids as a list; floats keep their precision."""
    if hasattr(ids, "numpy"):
        ids = ids.detach().cpu().numpy() if hasattr(ids, "detach") else ids.numpy()
    if "float" in str(getattr(ids, "dtype", "")).lower():
        ids = np.asarray(ids)
    if getattr(ids, "ndim", 1) != 1:  # a scalar, or a column
        ids = np.asarray(ids)
        ids = ids.reshape(-1) if ids.size == max(ids.shape, default=1) else ids
    if isinstance(ids, str | bytes | bytearray | Mapping) or not isinstance(
        ids, Iterable
    ):
        return [ids]
    return [x.detach().cpu().numpy()[()] if hasattr(x, "detach") else x for x in ids]


def id_text(value: object) -> str | None:
    """Return an id as text, or None if the value cannot identify a record.

    A floating-point number qualifies only if it is an integer that its type tells apart
    from the next one. Bytes that are not text become ``bytes:`` and hexadecimal digits.
    """
    if isinstance(value, bytes | bytearray):
        with suppress(UnicodeDecodeError):
            text = value.decode().rstrip(" ")  # the padding of a fixed-width field
            if text.isprintable() and text == (id_text(text) or ""):
                return text or None
        return f"bytes:{value.hex()}"
    if isinstance(value, str | UUID):
        return unicodedata.normalize("NFC", str(value)).strip() or None
    if isinstance(value, Decimal) and value.is_finite() and value.adjusted() < 100:
        return str(int(value)) if value == int(value) else None
    if isinstance(value, float | np.floating):
        exact = abs(float(value)) < 2.0 ** (np.finfo(type(value)).nmant + 1)
        return str(int(value)) if exact and float(value).is_integer() else None
    if isinstance(value, numbers.Integral) and not isinstance(value, bool):
        return str(value) if abs(int(value)) < 10**100 else None
    return None


def id_key(text: str) -> str:
    """Return an id without a decimal point: ``7.0`` is ``7``, but ``007`` not."""
    number = as_integer(text) if "." in text or "+" in text[1:] else None
    return text if number is None or _ZERO_PADDED.match(text) else str(number)


def fingerprinted_id(text: str) -> str:
    """Return an id as it enters stored hashes and the stratified split.

    A binary id is decoded with losses. Stored fingerprints depend on that.
    """
    if (binary := _BINARY_ID.fullmatch(text)) is None:
        return text
    return id_text(bytes.fromhex(binary[1]).decode(errors="replace")) or text


def merged_spellings(values: Iterable[Any], texts: Iterable[str | None]) -> list[Any]:
    """Return the first two different values that have the same id text, if any."""
    first: dict[str, Any] = {}
    for value, text in zip(values, texts, strict=True):
        if text and first.setdefault(text, value) != value:
            return [first[text], value]
    return []
