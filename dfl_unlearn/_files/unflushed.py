"""Flush a new folder once, at the end of short work, instead of after every file.

Only a machine that goes down loses what is not flushed; a killed program does not. So a
marker beside the folder names the start of the machine that holds the unflushed files.
Found after another start, it says that nothing in the folder can be trusted. That suits
work which can be begun again with the same result, such as a case of a sweep.
"""

import functools
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from dfl_unlearn._files.disk import (
    PUT_OFF,
    is_put_off,
    open_file,
    start_writing,
    sync,
    sync_folder,
)
from dfl_unlearn._files.files import new_file, writing

LONGEST_S = 2.0
"""Work that lasts longer flushes what it has, and from then on every file."""

_AT_ONCE = 64  # open files


@contextmanager
def flushed_at_end(folder: Path) -> Iterator[None]:
    """Put off the flushes of this block in a folder, if that is not there yet."""
    folder = folder.resolve()
    if not _marked(folder):
        yield
        return
    token = PUT_OFF.set(_Unflushed(folder))
    try:
        yield
    except BaseException:
        with suppress(Exception):  # the first error is the one to tell
            flush_now()
        raise
    else:
        flush_now()
    finally:
        PUT_OFF.reset(token)


def flush_now() -> None:
    """End what ``flushed_at_end`` puts off, before work that cannot be done again."""
    if isinstance(unflushed := PUT_OFF.get(), _Unflushed):
        with writing(unflushed.folder):
            unflushed.flush()


def take_over(folder: Path) -> None:
    """Flush what a killed program left unflushed, before more is written there."""
    if not is_put_off(folder) and _marker(folder).exists():
        with writing(folder):
            _Unflushed(folder).flush()


def was_cut_off(folder: Path) -> bool:
    """Tell whether a folder has unflushed files that this machine does not hold."""
    try:
        return _marker(folder).read_bytes() != (_machine_start() or None)
    except OSError:
        return False


def set_aside(folder: Path) -> Path | None:
    """Rename a folder that was cut off; return its new place, None if it is gone."""
    aside, number = None, 1
    with writing(folder):
        if folder.exists():
            while (free := Path(f"{folder}.cut-off-{number}")).exists():
                number += 1
            aside = folder.rename(free)
            sync_folder(folder.parent)
        _marker(folder).unlink(missing_ok=True)
    return aside


class _Unflushed:
    """Answers ``disk.is_put_off`` for one folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._until: float | None = time.monotonic() + LONGEST_S

    def __call__(self, path: str | Path) -> bool:
        if self._until is not None and time.monotonic() >= self._until:
            self.flush()
        return self._until is not None and f"{path}/".startswith(f"{self.folder}/")

    def flush(self) -> None:
        """Make all of the folder durable, and then take its marker away."""
        if self._until is None:
            return
        self._until, marker = None, _marker(self.folder)
        try:
            _flush_tree(self.folder)
        except OSError:  # a second flush may report success, and yet write nothing
            with suppress(OSError):
                os.truncate(marker, 0)
            raise
        marker.unlink(missing_ok=True)
        sync_folder(marker.parent)


def _marked(folder: Path) -> bool:
    """Mark a folder that is to come; tell whether that was done."""
    marker, start = _marker(folder), _machine_start()
    if not start or folder.exists() or not folder.parent.is_dir():
        return False
    with writing(marker):
        marker.unlink(missing_ok=True)
        new_file(marker, start)
        sync_folder(marker.parent)
    return True


def _flush_tree(folder: Path) -> None:
    """Hand the disk many files before waiting for the first."""
    tree = list(os.walk(folder))
    files = [f"{home}/{name}" for home, _, names in tree for name in names]
    for first in range(0, len(files), _AT_ONCE):
        with ExitStack() as closing:
            handles = {}
            for path in files[first : first + _AT_ONCE]:
                handles[path] = open_file(path, os.O_RDONLY)
                closing.callback(os.close, handles[path])
                start_writing(handles[path])
            for path, handle in handles.items():
                sync(handle, path)
    for home, *_ in reversed(tree):
        sync_folder(home)


def _marker(folder: Path) -> Path:
    return folder.parent / f".{folder.name}.unflushed"


@functools.cache
def _machine_start() -> bytes:
    """Return what Linux draws at every start; elsewhere nothing is put off."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_bytes()
    except OSError:
        return b""
