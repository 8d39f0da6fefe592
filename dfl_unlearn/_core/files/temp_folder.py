"""Selection of a usable temporary folder.

The default folder may be full, read-only or mounted ``noexec``, or its path may be too
long for a socket. Other temporary folders are then tried.
"""

import os
import shutil
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

from dfl_unlearn.errors import ResourceError


def temporary_folders() -> Iterator[Path]:
    """Yield each existing temporary folder, writable or not, the default first."""
    named = [os.environ.get(name) for name in ("TMPDIR", "TEMP", "TMP")]
    usual = [tempfile.tempdir, *named, "/tmp", "/var/tmp"]
    seen = set()
    for name in (*usual, os.environ.get("XDG_RUNTIME_DIR"), "/dev/shm"):
        folder = Path(os.fsdecode(name)) if name else None
        if folder is not None and folder not in seen and folder.is_dir():
            seen.add(folder)
            yield folder.absolute()


def folders_for_executables() -> Iterator[Path]:
    """Yield candidate folders for executables.

    These are the temporary folders, which may be mounted ``noexec``, then the user's
    cache folder and the working directory.
    """
    yield from temporary_folders()
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    for folder in (Path(cache), Path()):
        if folder.is_dir():
            yield folder.absolute()


def make_socket_folder(prefix: str, below: int, *, nbytes: int = 0) -> Path:
    """Create a private folder in which Unix sockets can be opened.

    A socket path is limited to about 100 bytes, which the path of the default temporary
    folder may already exceed.

    Returns:
        The new folder, which the caller must remove.

    Raises:
        ResourceError: If no folder is suitable; lists those that were tried.
    """
    tried = []
    for folder in temporary_folders():
        home = None
        try:
            home = Path(tempfile.mkdtemp(prefix=prefix, dir=folder))
            free = shutil.disk_usage(home).free
            if free >= nbytes:
                _try_socket(home / ("s" * below))
                return home
            cause = f"{free / 1e6:.0f} MB free, {nbytes / 1e6:.0f} MB needed"
        except OSError as error:
            cause = (error.strerror or str(error)).lower()
        if home is not None:
            shutil.rmtree(home, ignore_errors=True)
        tried.append(f"{folder} ({cause})")
    raise ResourceError(
        "TMPDIR: must be a writable folder with a short path and free space, for the "
        f"sockets of worker processes, got {', '.join(tried) or 'none'}; set the "
        "environment variable TMPDIR to one, or use a single process"
    )


def socket_path_fits(folder: str | Path, below: int) -> bool:
    """Return whether a Unix socket with a name of ``below`` bytes fits in a folder."""
    try:
        _try_socket(Path(folder) / ("s" * below))
    except OSError:
        return False
    return True


def _try_socket(path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as trial:
        trial.bind(str(path))
    path.unlink()
