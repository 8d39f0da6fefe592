"""Low-level file operations, with fallbacks for limited file systems.

Network, cluster and FUSE mounts, exFAT and similar file systems may lack locks,
directory fsync, ``O_NOFOLLOW`` or permissions. The operation then continues, and the
weaker guarantee is logged once. This applies only to "not supported" errors: a full or
failing disk always raises.
"""

import errno
import logging
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path

_log = logging.getLogger(__name__)

_UNABLE = {errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.ENOTTY}
_NO_LOCKS = _UNABLE | {errno.ENOLCK}
_NO_LINKS = getattr(os, "O_NOFOLLOW", 0)
_BINARY = getattr(os, "O_BINARY", 0)  # Windows would translate line ends
_RETRIES = 10
_said: set[str] = set()
_OF_FILE_MANAGERS = (
    ".ds_store",
    ".localized",
    ".directory",
    "thumbs.db",
    "desktop.ini",
)

PUT_OFF: ContextVar[Callable[[str | Path], bool] | None] = ContextVar(
    "PUT_OFF", default=None
)
"""Predicate for the paths whose flush ``defer_flushes`` has deferred."""


def open_file(path: str | Path, flags: int, mode: int = 0o644) -> int:
    """Open a file like ``os.open``, close-on-exec and without following a symlink.

    Raises:
        OSError: As from ``os.open``; ``ELOOP`` means that the path is a symlink.
    """
    flags |= _BINARY
    try:
        handle = os.open(path, flags | _NO_LINKS, mode)
    except OSError as error:
        if error.errno not in _UNABLE:
            raise
        if os.path.islink(path):
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path)) from error
        handle = os.open(path, flags, mode)
    if flags & os.O_EXCL and not mode & 0o077 and os.fstat(handle).st_mode & 0o077:
        _warn_once(
            "does not support permissions: other users may read private files", path
        )
    return handle


def read_file(path: Path) -> bytes:
    """Return the content of a file that another process may be replacing.

    On NFS and FUSE, the file can seem stale or missing meanwhile. Listing its folder
    waits for the renaming, and tells whether it is really missing.
    """
    for _ in range(_RETRIES):
        try:
            return path.read_bytes()
        except OSError as error:
            replaced = error.errno in (errno.ENOENT, errno.ESTALE)
            if not replaced or path.name not in os.listdir(path.parent):
                raise
    return path.read_bytes()


def folder_entries(folder: Path) -> list[Path]:
    """List a folder, sorted, without the files that file managers leave everywhere.

    macOS stores the attributes of ``x`` in ``._x`` on file systems that lack them.
    """
    return sorted(
        place
        for place in folder.iterdir()
        if place.is_dir()
        or not (place.name.lower() in _OF_FILE_MANAGERS or place.name.startswith("._"))
    )


def is_flush_deferred(path: str | Path) -> bool:
    """Return whether flushing this file or folder is deferred."""
    later = PUT_OFF.get()
    return later is not None and later(path)


def flush_to_disk(handle: int, path: str | Path) -> None:
    """Flush a file's content, or a folder's entries, to disk."""
    if is_flush_deferred(path):
        return
    try:
        os.fsync(handle)
    except OSError as error:
        if error.errno not in _UNABLE:
            raise
        _warn_once("cannot flush: a power failure may lose the newest files", path)


def start_writeback(handle: int) -> None:
    """Start writing a file to disk, so that a later ``flush_to_disk`` waits less."""
    if sys.platform == "linux" and hasattr(os, "posix_fadvise"):
        # Only a hint; a real failure recurs in ``flush_to_disk``.
        with suppress(OSError):
            os.posix_fadvise(handle, 0, 0, os.POSIX_FADV_DONTNEED)


def sync_folder(path: str | Path) -> None:
    """Make new and renamed entries of a folder durable; may raise ``OSError``."""
    if is_flush_deferred(path) or not hasattr(os, "O_DIRECTORY"):  # Windows lacks it
        return
    try:
        handle = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    except OSError as error:
        if error.errno not in _UNABLE:
            raise
        _warn_once("cannot flush: a power failure may lose the newest files", path)
        return
    try:
        flush_to_disk(handle, path)
    finally:
        os.close(handle)


def lock(handle: int) -> bool:
    """Take an exclusive lock on an open file without blocking.

    The handle must be open for writing, and closing it releases the lock. Returns
    False if the file system does not support locks.
    """
    import fcntl

    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno not in _NO_LOCKS:
            raise
        return False
    return True


def warn_no_locks(path: str | Path) -> None:
    """Warn once that no lock prevents a second process from writing."""
    _warn_once(
        "does not support locks: nothing stops two programs from writing into one "
        "folder, so start only one at a time",
        path,
    )


def _warn_once(weakness: str, path: str | Path) -> None:
    if weakness not in _said:
        _said.add(weakness)
        folder = Path(path) if Path(path).is_dir() else Path(path).parent
        _log.warning("the file system of %s %s", folder, weakness)
