"""Temporary folders for Unix sockets, whose paths are limited to about 100 bytes."""

import socket
import sys
import tempfile
from pathlib import Path

from dfl_unlearn.errors import ResourceError


def make_socket_folder(prefix: str, below: int) -> Path:
    """Return a new private folder with room for a socket's name of ``below`` bytes."""
    # The default of macOS is always too long, and Ray itself avoids it.
    parent = "/tmp" if sys.platform == "darwin" else None
    home = Path(tempfile.mkdtemp(prefix=prefix, dir=parent))
    if socket_path_fits(home, below):
        return home
    home.rmdir()
    raise ResourceError(
        "TMPDIR: must be a folder with a short path, for the sockets of worker "
        f"processes, got {home.parent}; set the environment variable TMPDIR to one "
        "such as /tmp, or use a single process"
    )


def socket_path_fits(folder: str | Path, below: int) -> bool:
    """Return whether a Unix socket with a name of ``below`` bytes fits in a folder."""
    path = Path(folder) / ("s" * below)
    try:
        with socket.socket(socket.AF_UNIX) as trial:
            trial.bind(str(path))
    except OSError:
        return False
    path.unlink()
    return True
