"""Noise-free corrections that the cases of a sweep share: ``corrections/<key>.*``.

A correction is as secret as the trained model, since no noise hides the forget set in
it. Every case that uses one holds it in private files, which a commit and ``erase``
delete. The sweep's index holds only the key, and no digest of the correction.
"""

import json
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any

from torch import Tensor

from dfl_unlearn._core.files.atomic_write import together
from dfl_unlearn._core.files.corruption_errors import reraise_as_corruption
from dfl_unlearn.engine.personal_state import tensors_digest
from dfl_unlearn.engine.training.pausable_stopwatch import (
    add_cached_work_seconds,
    read_work_clock,
    untimed,
)
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.simulation.folder.commit_request import CORRECTIONS
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.training_cache.shared_training_index import TrainingIndex

_log = logging.getLogger(__name__)

FORMAT = 1

Solution = tuple[Mapping[str, Tensor], Any]
"""A solver's tensors, and the rest of its result as a JSON value."""


@dataclass(frozen=True)
class SharedCorrections:
    """The corrections available to one case, whose folder the caller has locked."""

    folder: RunFolder
    index: TrainingIndex

    def solve_once(
        self, key: str, solve: Callable[[], Solution]
    ) -> tuple[Solution, bool]:
        """Return the solution with this key, and whether it was read instead of solved.

        Either way ``read_work_clock`` advances by the duration of the solve, and by
        nothing else. Workers wait for the one that solves.
        """
        with ExitStack() as held:
            with untimed():
                held.enter_context(self.index.locked(key))
                others = (case for case, _ in self.index.holders(key))
                for holder in (self.folder, *others):
                    if stored := _read(holder, key):
                        held.enter_context(self.folder.sharing_with(holder.root))
                        break
            if stored:
                solution, seconds = stored
                add_cached_work_seconds(seconds)
            else:
                began = read_work_clock()
                solution, seconds = solve(), read_work_clock() - began
            with untimed():
                if not stored or holder is not self.folder:
                    _write(self.folder, key, solution, seconds)
                self.index.note(key, self.folder, key)
        return solution, stored is not None


_SHARED: ContextVar[SharedCorrections | None] = ContextVar("_SHARED", default=None)


@contextmanager
def sharing_corrections(
    folder: Path | None, index: TrainingIndex | None
) -> Iterator[None]:
    """Let attempts in a case's folder share corrections; None disables that.

    Outside this context every correction is solved, so a replay is a real check.
    """
    shared = SharedCorrections(RunFolder(folder), index) if folder and index else None
    token = _SHARED.set(shared)
    try:
        yield
    finally:
        _SHARED.reset(token)


def shared_corrections() -> SharedCorrections | None:
    """Return the corrections of the enclosing ``sharing_corrections``, if any."""
    return _SHARED.get()


def _digest(key: str, solution: Solution, seconds: float) -> str:
    parts = [FORMAT, key, tensors_digest(solution[0]), solution[1], seconds]
    return sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()


def _write(folder: RunFolder, key: str, solution: Solution, seconds: float) -> None:
    entry = {"format": FORMAT, "result": solution[1], "seconds": seconds}
    entry["digest"] = _digest(key, solution, seconds)
    with together():
        folder.write_tensors(f"{CORRECTIONS}/{key}.safetensors", solution[0])
        folder.write_json(f"{CORRECTIONS}/{key}.json", entry, private=True)


def _read(folder: RunFolder, key: str) -> tuple[Solution, float] | None:
    """Return a folder's solution and its duration, if it has an intact one."""
    at = f"{CORRECTIONS}/{key}"
    try:
        with reraise_as_corruption(f"{folder.root}/{at}.json"):
            if not folder.path(f"{at}.json").is_file():
                return None
            entry = folder.read_json(f"{at}.json")
            solution = folder.read_tensors(f"{at}.safetensors"), entry["result"]
            if entry["digest"] == _digest(key, solution, entry["seconds"]):
                return solution, float(entry["seconds"])
    except DflUnlearnError as error:
        _log.info("cannot reuse the correction in %s: %s", folder.root, error)
    return None
