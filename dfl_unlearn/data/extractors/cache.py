"""Features on disk, one file for each extractor and one entry for each row.

A row is found by the digest of its content, so another split, a larger slice or a few
poisoned rows cost only what is new, and an interrupted extraction goes on. The cache is
a convenience: where it cannot be used, features are computed and a warning says so.
"""

import logging
import sqlite3
import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from hashlib import sha256
from pathlib import Path

from dfl_unlearn._base import validate
from dfl_unlearn.data.extractors.contract import FeatureOptions, brief
from dfl_unlearn.data.formats.folders import cache_folder

_VERSION = 1  # of preprocessing and pooling: raise it when either changes
_TABLE = "CREATE TABLE IF NOT EXISTS features (row BLOB PRIMARY KEY, value, crc)"

_log = logging.getLogger(__name__)


def features_folder() -> Path:
    """Return where features are kept."""
    return cache_folder() / "features"


def key_of(options: FeatureOptions, *parts: str) -> str:
    """Return the digest of what identifies a network, and of its preprocessing."""
    scales = [[float(x) for x in each or ()] for each in (options.mean, options.std)]
    told = (_VERSION, parts, int(options.pixels or 0), scales)
    return sha256(repr(told).encode()).hexdigest()


class FeatureCache:
    """The features of one extractor, as bytes by the digest of their row."""

    def __init__(self, key: str | None) -> None:
        """Name the file; without a key nothing is kept."""
        self._path = None if key is None else features_folder() / f"{key[:32]}.sqlite"

    def read(self, rows: Iterable[bytes]) -> dict[bytes, bytes]:
        """Return the undamaged entries that there are of some rows."""
        found: dict[bytes, bytes] = {}
        if self._path is None:
            return found
        query = "SELECT value, crc FROM features WHERE row = ?"
        with self._optional(), closing(_opened(self._path)) as base:
            for row in rows:
                for value, crc in base.execute(query, (row,)):
                    if isinstance(value, bytes) and zlib.crc32(row + value) == crc:
                        found[row] = value
        return found

    def write(self, entries: Mapping[bytes, bytes]) -> None:
        """Keep entries, all or none."""
        if self._path is None or not entries:
            return
        lines = [(row, x, zlib.crc32(row + x)) for row, x in entries.items()]
        with self._optional(), closing(_opened(self._path)) as base, base:
            base.executemany("REPLACE INTO features VALUES (?, ?, ?)", lines)

    @contextmanager
    def _optional(self) -> Iterator[None]:
        try:
            yield
        except (OSError, sqlite3.Error) as error:
            _log.warning(
                "features are not kept, since %s cannot be used (%s); delete it, or "
                "set XDG_CACHE_HOME to a folder that can be written",
                validate.clean(str(self._path)),
                brief(error),
            )
            self._path = None


def _opened(path: Path) -> sqlite3.Connection:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)  # features tell of rows
    base = sqlite3.connect(path, timeout=60)
    try:
        base.execute(_TABLE)
    except sqlite3.Error:
        base.close()
        raise
    return base
