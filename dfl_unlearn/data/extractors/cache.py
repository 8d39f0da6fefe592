"""On-disk feature cache, with one file per extractor and one entry per sample.

Samples are keyed by a hash of their content. A different partition, a larger subset or
a few poisoned samples therefore only compute what is new, and an interrupted extraction
resumes. If the cache cannot be used, a warning is logged and the features are computed
without it.

A run folder recomputes its features on the CPU with the default batch size. Entries
that were computed otherwise may differ in their last bits, and are marked *foreign*.
"""

import logging
import sqlite3
import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from hashlib import sha256
from pathlib import Path

from dfl_unlearn._core import validate
from dfl_unlearn.data.extractors.interface import FeatureOptions, summarize_error
from dfl_unlearn.data.formats.search_path_and_subsets import cache_folder

_VERSION = 1  # of preprocessing and pooling; increment when either changes
_TABLE = "CREATE TABLE IF NOT EXISTS features (row BLOB PRIMARY KEY, value, crc)"
_FOREIGN = "CREATE TABLE IF NOT EXISTS foreign_rows (row BLOB PRIMARY KEY)"

_log = logging.getLogger(__name__)


def features_folder() -> Path:
    """Return the folder of the feature cache."""
    return cache_folder() / "features"


def feature_cache_key(options: FeatureOptions, *parts: str) -> str:
    """Return a hash of the parts that identify a model, and of the options it uses."""
    scales = [[float(x) for x in each or ()] for each in (options.mean, options.std)]
    rounding = (f"{name}={value}" for name, value in options.rounding().items())
    told = (_VERSION, parts, int(options.pixels or 0), scales, *rounding)
    return sha256(repr(told).encode()).hexdigest()


class FeatureCache:
    """Cached features of one extractor, as bytes keyed by sample hash.

    Attributes:
        saw_foreign: Whether a foreign entry was returned, or given to ``write``.
    """

    def __init__(
        self, key: str | None, *, reuse_foreign: bool = True, read_only: bool = False
    ) -> None:
        """Choose the cache file; a key of None disables caching."""
        self._reuse_foreign, self.saw_foreign = reuse_foreign, False
        self._read_only = read_only
        self._path = None if key is None else features_folder() / f"{key[:32]}.sqlite"

    def read(self, rows: Iterable[bytes]) -> dict[bytes, bytes]:
        """Return the cached entries of these samples that pass their checksum."""
        found: dict[bytes, bytes] = {}
        if self._path is None or (self._read_only and not self.files()):
            return found
        query = "SELECT value, crc FROM features WHERE row = ?"
        with self._disable_on_error(), closing(_open_database(self._path)) as base:
            foreign = _foreign_rows(base)
            for row in rows:
                if row in foreign and not self._reuse_foreign:
                    continue
                for value, crc in base.execute(query, (row,)):
                    if isinstance(value, bytes) and zlib.crc32(row + value) == crc:
                        found[row] = value
                        self.saw_foreign |= row in foreign
        return found

    def write(self, entries: Mapping[bytes, bytes], *, foreign: bool = False) -> None:
        """Store entries in a single transaction."""
        self.saw_foreign |= foreign and bool(entries)
        if self._path is None or self._read_only or not entries:
            return
        lines = [(row, x, zlib.crc32(row + x)) for row, x in entries.items()]
        with (
            self._disable_on_error(),
            closing(_open_database(self._path)) as base,
            base,
        ):
            base.execute(_FOREIGN)
            base.executemany("REPLACE INTO features VALUES (?, ?, ?)", lines)
            base.executemany(
                "REPLACE INTO foreign_rows VALUES (?)"
                if foreign
                else "DELETE FROM foreign_rows WHERE row = ?",
                [(row,) for row in entries],
            )

    def files(self) -> list[Path]:
        """Return the cache file and any journal that a killed process left."""
        path = self._path
        return [] if path is None else sorted(path.parent.glob(f"{path.name}*"))

    @contextmanager
    def _disable_on_error(self) -> Iterator[None]:
        try:
            yield
        except (OSError, sqlite3.Error) as error:
            _log.warning(
                "features are not cached because %s cannot be used (%s); delete it, "
                "or set XDG_CACHE_HOME to a writable folder",
                validate.strip_control_chars(str(self._path)),
                summarize_error(error),
            )
            self._path = None


def _foreign_rows(base: sqlite3.Connection) -> set[bytes]:
    """Return the marked samples; an older file, which may be read-only, has none."""
    if ("foreign_rows",) not in base.execute(
        "SELECT name FROM sqlite_master"
    ).fetchall():
        return set()
    return {row for (row,) in base.execute("SELECT row FROM foreign_rows")}


def _open_database(path: Path) -> sqlite3.Connection:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)  # features leak samples
    base = sqlite3.connect(path, timeout=60)
    try:
        base.execute(_TABLE)
    except sqlite3.Error:
        base.close()
        raise
    return base
