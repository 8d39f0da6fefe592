"""What stored files ask of a file system, and what is done where it cannot do it.

Network, cluster and FUSE mounts, exFAT and the like lack some of it: locks, flushing a
folder, refusing links, rights. Work goes on there, and what is weaker is said once.
Only "not supported" counts; a full or failing disk is an error everywhere.
"""

import errno
import fcntl
import logging
import os
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path

_log = logging.getLogger(__name__)

_UNABLE = {errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.ENOTTY}
_NO_LOCKS = _UNABLE | {errno.ENOLCK}
_NO_LINKS = getattr(os, "O_NOFOLLOW", 0)
_said: set[str] = set()

PUT_OFF: ContextVar[Callable[[str | Path], bool] | None] = ContextVar(
    "PUT_OFF", default=None
)
"""Tells the files and folders that ``unflushed.flushed_at_end`` will flush."""


def open_file(path: str | Path, flags: int, mode: int = 0o644) -> int:
    """Open a file unless a symbolic link stands in its place.

    - flags: As for ``os.open``; the handle is closed in programs that are started.
    - raises OSError: As from ``os.open``; ``ELOOP`` is a link.
    """
    flags |= os.O_CLOEXEC
    try:
        handle = os.open(path, flags | _NO_LINKS, mode)
    except OSError as error:
        if error.errno not in _UNABLE:
            raise
        if os.path.islink(path):
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path)) from error
        handle = os.open(path, flags, mode)
    if flags & os.O_EXCL and not mode & 0o077 and os.fstat(handle).st_mode & 0o077:
        _say("keeps no rights: other users of the machine may read private files", path)
    return handle


def is_put_off(path: str | Path) -> bool:
    """Tell whether a file or folder is flushed later, with all that belongs to it."""
    later = PUT_OFF.get()
    return later is not None and later(path)


def sync(handle: int, path: str | Path) -> None:
    """Return when a file's content, or a folder's entries, are on the disk."""
    if is_put_off(path):
        return
    try:
        os.fsync(handle)
    except OSError as error:
        if error.errno not in _UNABLE:
            raise
        _say("cannot flush: a power failure may lose the newest files", path)


def start_writing(handle: int) -> None:
    """Let the disk begin with a file, so that a later ``sync`` has less to wait for."""
    if hasattr(os, "posix_fadvise"):
        with suppress(OSError):  # advice: what fails, fails again in ``sync``
            os.posix_fadvise(handle, 0, 0, os.POSIX_FADV_DONTNEED)


def sync_folder(path: str | Path) -> None:
    """Make new and renamed entries of a folder durable.

    Args:
        path: The folder.

    Raises:
        OSError: If the disk is full or fails.
    """
    if is_put_off(path):
        return
    try:
        handle = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError as error:
        if error.errno not in _UNABLE:
            raise
        _say("cannot flush: a power failure may lose the newest files", path)
        return
    try:
        sync(handle, path)
    finally:
        os.close(handle)


def lock(handle: int) -> bool:
    """Lock an open file for this handle alone, without waiting.

    - handle: Open for writing; the lock ends with it.
    - returns: Whether it is locked; False where the file system knows no locks.
    """
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno not in _NO_LOCKS:
            raise
        return False
    return True


def say_unguarded(path: str | Path) -> None:
    """Say, once, that nothing keeps a second program from writing."""
    _say(
        "knows no locks: nothing stops two programs from writing into one folder, so "
        "start only one at a time",
        path,
    )


def _say(weakness: str, path: str | Path) -> None:
    if weakness not in _said:
        _said.add(weakness)
        folder = Path(path) if Path(path).is_dir() else Path(path).parent
        _log.warning("the file system of %s %s", folder, weakness)
