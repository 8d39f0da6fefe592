"""Builds the sources in ``c/`` for this processor, once: the user's cache keeps it."""

import ctypes
import errno
import functools
import logging
import os
import platform
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from dfl_unlearn._files.temporary import program_folders
from dfl_unlearn.data.formats.folders import cache_folder
from dfl_unlearn.errors import DependencyError

_log = logging.getLogger(__name__)

IN_C = ("compiled", "recurrent", "attention")
"""The kernels that need the library."""

_SOURCE = Path(__file__).with_name("c") / "steps.c"
_CHECK_BYTES = 32


class Built(NamedTuple):
    """A library, and what a machine must have to run it; "" where that is not known."""

    content: bytes
    machine: str


_BUILT: dict[str, Built] = {}  # by type of numbers


def _command() -> list[str]:
    """Return the C compiler's command."""
    named = os.environ.get("CC", "")
    try:
        command = shlex.split(named) or ["cc"]
    except ValueError:  # a quote that is not closed
        command = [named]
    if shutil.which(command[0]) is None:
        raise DependencyError(
            f"kernel: needs a C compiler, got none at {command[0]!r}; "
            "install one, name it in the environment variable CC, or use auto"
        )
    return command


def _told(command: list[str], **surroundings: str) -> subprocess.CompletedProcess[str]:
    """Run the compiler and return what it says, in English."""
    try:
        return subprocess.run(
            command,
            env={**os.environ, "LC_ALL": "C", **surroundings},
            capture_output=True,
            text=True,
            errors="replace",
        )
    except OSError as error:
        raise DependencyError(
            f"kernel: needs a C compiler, got {error.strerror} from "
            f"{command[0]!r}; name another one in the environment variable CC, or use "
            "auto"
        ) from error


@functools.cache
def compiler() -> str:
    """Return what the C compiler calls itself; the last bits of results are its own."""
    told = _told([*_command(), "--version"])
    return next(iter(told.stdout.splitlines()), "unknown")


@functools.cache
def library(dtype: str) -> ctypes.CDLL:
    """Return the library for ``float32`` or ``float64``, built unless it is cached."""
    content, tried = _BUILT[dtype].content if dtype in _BUILT else b"", []
    if not content:
        command = [*_command(), *_flags(dtype)]
        kept = cache_folder() / "kernels" / _key(command)
        content = _recalled(kept)
    for place in program_folders():
        try:
            with tempfile.TemporaryDirectory(
                prefix="dfl-", dir=place, ignore_cleanup_errors=True
            ) as folder:
                path = Path(folder, "compiled.so")
                if content:
                    path.write_bytes(content)
                else:
                    _build(command, path)
                    content = path.read_bytes()
                    _keep(kept, content)
                _BUILT[dtype] = Built(content, _machine())
                return ctypes.CDLL(str(path))
        except OSError as error:
            cause = error.strerror or str(error).rpartition(": ")[2]
            tried.append(f"{place}: {cause.lower()}")
    raise DependencyError(
        "kernel: 'compiled' needs a folder with free space from which programs may "
        f"run, got {'; '.join(tried) or 'none'}; name one in the environment variable "
        "TMPDIR, or use auto"
    )


@functools.cache
def is_at_hand(dtype: str) -> bool:
    """Tell whether the library can be had here, by getting it."""
    try:
        library(dtype)
    except DependencyError as error:
        _log.debug("%s", error)
        return False
    return True


def built() -> dict[str, Built]:
    """Return the libraries of this process, for workers that may have no compiler."""
    return dict(_BUILT)


def adopt(libraries: Mapping[str, Built]) -> None:
    """Use what another process has ``built``, if that was on a machine like this."""
    for dtype, one in libraries.items():
        if one.machine and one.machine == _machine():
            _BUILT.setdefault(dtype, one)


def _machine() -> str:
    """Return the processor's instructions and the C library, where Linux tells them."""
    with suppress(OSError), Path("/proc/cpuinfo").open(encoding="utf-8") as lines:
        for line in lines:
            if line.startswith(("flags", "Features")):
                return f"{line} {platform.libc_ver()}"
    return ""


def _flags(dtype: str) -> list[str]:
    # The last two change no number: nobody reads errno or asks for a processor's traps.
    flags = ["-O3", "-shared", "-fPIC", "-fno-math-errno", "-fno-trapping-math"]
    if platform.machine() in ("x86_64", "AMD64"):
        flags.append("-march=native")
    return [*flags, f"-DREAL={'double' if dtype == 'float64' else 'float'}"]


def _key(command: list[str]) -> str:
    """Return a hash of sources, compiler and processor; machines may share a home."""
    macros = _told([*command, "-dM", "-E", "-x", "c", os.devnull]).stdout
    facts = command, compiler(), sorted(macros.splitlines()), platform.libc_ver()
    sources = [path.read_bytes() for path in sorted(_SOURCE.parent.glob("*.[ch]"))]
    return sha256(repr((facts, sources)).encode()).hexdigest()[:32]


def _recalled(path: Path) -> bytes:
    """Return a cached library if it is whole and nobody else can have written it."""
    try:
        with path.open("rb") as file:
            status, stored = os.fstat(file.fileno()), file.read()
    except OSError:
        return b""
    own = not status.st_mode & 0o022 and status.st_uid == os.getuid()
    check, content = stored[:_CHECK_BYTES], stored[_CHECK_BYTES:]
    return content if own and check == sha256(content).digest() else b""


def _keep(path: Path, content: bytes) -> None:
    """Cache a library behind its hash; without a cache every process builds its own."""
    if not path.is_absolute():  # a user without a home
        return
    with suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=path.parent) as folder:
            draft = Path(folder, path.name)
            draft.touch(mode=0o600)
            draft.write_bytes(sha256(content).digest() + content)
            draft.replace(path)


def _build(command: list[str], out: Path) -> None:
    """Compile the library.

    - out: Where it goes; other files lie beside it meanwhile.
    """
    done = _told(
        [*command, str(_SOURCE), "-o", str(out), "-lm"],
        TMPDIR=str(out.parent),
    )
    if done.returncode:
        for cause in map(os.strerror, (errno.ENOSPC, errno.EDQUOT, errno.EROFS)):
            if cause.lower() in done.stderr.lower():
                raise OSError(cause)
        raise DependencyError(
            f"kernel: 'compiled' must compile, got from {command[0]!r}: "
            f"{done.stderr.strip()[-300:]}; name another compiler in the "
            "environment variable CC, or use auto"
        )
