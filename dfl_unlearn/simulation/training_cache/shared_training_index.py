"""Index of the sweep cases that hold each training: ``trained/<key>/<case>.json``.

The index holds no results. Readers verify each entry against its case, so entries and
cases may be deleted at any time; at worst a training is repeated.
"""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from dfl_unlearn._core.files.atomic_write import (
    create_new_file,
    from_json,
    to_json,
    writing,
)
from dfl_unlearn._core.files.filesystem import lock, open_file
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.simulation.folder.run_folder import RunFolder

FORMAT = 1
INDEX = "trained"
_WAIT_S = 0.02


class _UnlockedRunFolder(RunFolder):
    """A run folder that is never locked or repaired, as its owner may be running."""

    def _try_acquire_lock(self) -> None:
        return None


@dataclass(frozen=True, kw_only=True)
class TrainingIndex:
    """The index in which a case looks up trainings and registers its own.

    Attributes:
        cases: The sweep's folder of cases; the index is stored next to it.
        others: The folders of cases of other sweeps, which are only read.
        occasion: See ``simulation.training_cache.training_key``.
    """

    cases: str
    others: Sequence[str] = ()
    occasion: str

    @contextmanager
    def locked(self, key: str) -> Iterator[None]:
        """Lock a training, waiting until any other worker on it finishes or dies.

        On a file system without locks both workers train, with the same result.
        """
        place = self._sweep_folder.path(f"{INDEX}/{key}/lock")
        with writing(place):
            _make_entry_folder(place.parent)
            handle = open_file(place, os.O_RDWR | os.O_CREAT)
        try:
            while True:
                try:
                    lock(handle)
                    break
                except BlockingIOError:
                    time.sleep(_WAIT_S)
            yield
        finally:
            os.close(handle)

    def holders(self, key: str) -> Iterator[tuple[RunFolder, str]]:
        """Yield the cases registered for a training, each with its run digest."""
        for cases in map(Path, (self.cases, *self.others)):
            for place in sorted((cases.parent / INDEX / key).glob("*.json")):
                try:
                    note = from_json(place.read_text("utf-8"))
                    if note["format"] != FORMAT or note["digest"] is None:
                        continue
                    found = _UnlockedRunFolder(cases / place.stem), str(note["digest"])
                except OSError, ValueError, KeyError, TypeError, DflUnlearnError:
                    continue
                yield found

    def note(self, key: str, case: RunFolder, digest: str | None) -> None:
        """Register that a case holds a training, or has begun it (no digest)."""
        place = self._entry_path(key, case)
        text = to_json(place.name, {"format": FORMAT, "digest": digest})
        with writing(place):  # only a hint, so not worth an fsync
            _make_entry_folder(place.parent)
            place.unlink(missing_ok=True)
            create_new_file(place, text.encode(), durable=False)

    def began(self, key: str, case: RunFolder) -> bool:
        """Return whether a case began its training under this key."""
        return self._entry_path(key, case).is_file()

    def _entry_path(self, key: str, case: RunFolder) -> Path:
        return self._sweep_folder.path(f"{INDEX}/{key}/{case.name}.json")

    @cached_property
    def _sweep_folder(self) -> RunFolder:
        return RunFolder(Path(self.cases).parent)


def _make_entry_folder(place: Path) -> None:
    """Create a key's folder in a private index, since the key covers the samples."""
    place.parent.mkdir(mode=0o700, exist_ok=True)
    place.mkdir(exist_ok=True)


def sibling_case_folders(cases: Path) -> list[str]:
    """Return the case folders of the current user's sibling sweeps.

    Other users' sweeps are excluded: digests detect corruption, not forgery.
    """
    found = []
    for sweep in sorted(cases.parents[1].glob("*")):
        try:
            owners = {place.lstat().st_uid for place in (sweep, sweep / INDEX)}
        except OSError:
            continue
        if owners == {os.geteuid()} and sweep != cases.parent:
            found.append(str(sweep / cases.name))
    return found
