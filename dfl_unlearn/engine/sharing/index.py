"""Which cases of a sweep hold which training: ``trained/<key>/<case>.json``.

The index holds no results. A note is a hint that its reader checks against the case, so
notes and cases may be removed at any time; at worst something is trained again.
"""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from dfl_unlearn._files.disk import lock, open_file
from dfl_unlearn._files.files import from_json, new_file, to_json, writing
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.store.folder import RunFolder

FORMAT = 1
INDEX = "trained"
_WAIT_S = 0.02


class _Visited(RunFolder):
    """A folder that is read and never locked or mended: its owner may be at work."""

    def _acquire(self) -> None:
        return None


@dataclass(frozen=True, kw_only=True)
class TrainingIndex:
    """Where a case looks for trainings, and notes its own.

    Attributes:
        cases: The folder of its sweep's cases; the index lies beside it.
        others: The same of further sweeps, which are only read.
        occasion: See ``engine.sharing.key``.
    """

    cases: str
    others: Sequence[str] = ()
    occasion: str

    @contextmanager
    def turn(self, key: str) -> Iterator[None]:
        """Wait while another worker of the sweep is at this training, or until it dies.

        Where the file system has no locks both train, with the same result.
        """
        place = self._sweep.path(f"{INDEX}/{key}/lock")
        with writing(place):
            place.parent.mkdir(parents=True, exist_ok=True)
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
        """Yield cases that had a training, each with the digest that it had there."""
        for cases in map(Path, (self.cases, *self.others)):
            for place in sorted((cases.parent / INDEX / key).glob("*.json")):
                try:
                    note = from_json(place.read_text("utf-8"))
                    if note["format"] != FORMAT or note["digest"] is None:
                        continue
                    found = _Visited(cases / place.stem), str(note["digest"])
                except (OSError, ValueError, KeyError, TypeError, DflUnlearnError):
                    continue
                yield found

    def note(self, key: str, case: RunFolder, digest: str | None) -> None:
        """Write down that a case holds a training; without a digest, begins it."""
        place = self._note_of(key, case)
        text = to_json(place.name, {"format": FORMAT, "digest": digest})
        with writing(place):  # a hint is not worth waiting for the disk
            place.parent.mkdir(parents=True, exist_ok=True)
            place.unlink(missing_ok=True)
            new_file(place, text.encode(), durable=False)

    def began(self, key: str, case: RunFolder) -> bool:
        """Tell whether a case began its training under this key."""
        return self._note_of(key, case).is_file()

    def _note_of(self, key: str, case: RunFolder) -> Path:
        return self._sweep.path(f"{INDEX}/{key}/{case.name}.json")

    @cached_property
    def _sweep(self) -> RunFolder:
        return RunFolder(Path(self.cases).parent)


def cases_nearby(cases: Path) -> list[str]:
    """Return the folders of cases of this user's sweeps that lie beside a sweep.

    Other users' are left out: digests show damage, not forgery.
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
