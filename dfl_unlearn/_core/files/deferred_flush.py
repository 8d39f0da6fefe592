"""Deferred flushing: flush a new folder once after a short job, not after each file.

Unflushed data is lost only if the machine goes down, not if the process is killed. A
marker file next to the folder therefore records the boot id of the machine. If the
marker is found under a different boot id, nothing in the folder can be trusted. This
suits jobs that can be repeated with the same result, such as a case of a sweep.
"""

import functools
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from dfl_unlearn._core.files.atomic_write import create_new_file, writing
from dfl_unlearn._core.files.filesystem import (
    PUT_OFF,
    flush_to_disk,
    is_flush_deferred,
    open_file,
    start_writeback,
    sync_folder,
)

LONGEST_S = 2.0
"""After this many seconds a job flushes its folder, and then every further file."""

_AT_ONCE = 64  # maximum number of open files


@contextmanager
def defer_flushes(folder: Path) -> Iterator[None]:
    """Defer flushes inside a folder until the block ends, if the folder is new."""
    folder = folder.resolve()
    if not _write_unflushed_marker(folder):
        yield
        return
    token = PUT_OFF.set(_DeferredFlush(folder))
    try:
        yield
    except BaseException:
        with suppress(Exception):  # report the original error
            flush_now()
        raise
    else:
        flush_now()
    finally:
        PUT_OFF.reset(token)


def flush_now() -> None:
    """Run the deferred flushes, before work that cannot be repeated."""
    if isinstance(unflushed := PUT_OFF.get(), _DeferredFlush):
        with writing(unflushed.folder):
            unflushed.flush()


def flush_after_killed_process(folder: Path) -> None:
    """Flush files left unflushed by a killed process, before writing more."""
    if not is_flush_deferred(folder) and _marker_path(folder).exists():
        with writing(folder):
            _DeferredFlush(folder).flush()


def may_have_lost_writes(folder: Path) -> bool:
    """Return whether a folder has unflushed files from another boot or machine."""
    try:
        return _marker_path(folder).read_bytes() != (_boot_id() or None)
    except OSError:
        return False


def quarantine_folder(folder: Path) -> Path | None:
    """Rename an untrusted folder and return its new path, or None if it is missing."""
    aside, number = None, 1
    with writing(folder):
        if folder.exists():
            while (free := Path(f"{folder}.cut-off-{number}")).exists():
                number += 1
            aside = folder.rename(free)
            sync_folder(folder.parent)
        _marker_path(folder).unlink(missing_ok=True)
    return aside


class _DeferredFlush:
    """Implements ``filesystem.is_flush_deferred`` for one folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._until: float | None = time.monotonic() + LONGEST_S

    def __call__(self, path: str | Path) -> bool:
        if self._until is not None and time.monotonic() >= self._until:
            self.flush()
        return self._until is not None and f"{path}/".startswith(f"{self.folder}/")

    def flush(self) -> None:
        """Flush the entire folder, then remove its marker."""
        if self._until is None:
            return
        self._until, marker = None, _marker_path(self.folder)
        try:
            flush_tree(self.folder)
        except OSError:  # a retried flush may report success without writing
            with suppress(OSError):
                os.truncate(marker, 0)
            raise
        marker.unlink(missing_ok=True)
        sync_folder(marker.parent)


def _write_unflushed_marker(folder: Path) -> bool:
    """Write the marker for a folder that does not exist yet; return whether it did."""
    marker, start = _marker_path(folder), _boot_id()
    if not start or folder.exists() or not folder.parent.is_dir():
        return False
    with writing(marker):
        marker.unlink(missing_ok=True)
        create_new_file(marker, start)
        sync_folder(marker.parent)
    return True


def flush_tree(folder: Path) -> None:
    """Flush a folder recursively, starting many writes before waiting for any."""
    tree = list(os.walk(folder))
    files = [f"{home}/{name}" for home, _, names in tree for name in names]
    for first in range(0, len(files), _AT_ONCE):
        with ExitStack() as closing:
            handles = {}
            for path in files[first : first + _AT_ONCE]:
                handles[path] = open_file(path, os.O_RDONLY)
                closing.callback(os.close, handles[path])
                start_writeback(handles[path])
            for path, handle in handles.items():
                flush_to_disk(handle, path)
    for home, *_ in reversed(tree):
        sync_folder(home)


def _marker_path(folder: Path) -> Path:
    return folder.parent / f".{folder.name}.unflushed"


@functools.cache
def _boot_id() -> bytes:
    """Return the Linux boot id, or b"" elsewhere, which disables deferring."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_bytes()
    except OSError:
        return b""
