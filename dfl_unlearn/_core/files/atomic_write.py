"""Atomic, durable file writes and strict serialisation.

A file is written under a temporary name in the same folder, flushed and then renamed,
so neither a reader nor a crash ever sees a partial file. See ``docs/run-folder.md``.
"""

import errno
import json
import math
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from dfl_unlearn._core import validate
from dfl_unlearn._core.context_variables import temporarily_set
from dfl_unlearn._core.files.filesystem import (
    flush_to_disk,
    is_flush_deferred,
    open_file,
    start_writeback,
    sync_folder,
)
from dfl_unlearn._core.files.safetensors_io import from_safetensors, to_safetensors
from dfl_unlearn._core.files.strict_json import from_json
from dfl_unlearn.errors import InvalidArgumentError, StoreWriteError

__all__ = [
    "append_to_file",
    "cause",
    "create_new_file",
    "from_json",
    "from_safetensors",
    "hard_link_identical_file",
    "make_folder",
    "replace_file",
    "sync_folder",
    "to_json",
    "to_safetensors",
    "together",
    "write_all",
    "write_file",
    "writing",
]

_CHECKPOINT = re.compile(r"round-([0-9]{6,9})")


@dataclass
class _PendingWrites:
    """Files written in a ``together`` block that are not yet renamed into place."""

    files: dict[Path, Path] = field(default_factory=dict)  # destination -> temporary
    folders: dict[Path, None] = field(default_factory=dict)


_WAITING: ContextVar[_PendingWrites | None] = ContextVar("_WAITING", default=None)


@contextmanager
def together() -> Iterator[None]:
    """Batch the writes of this block and make them durable together at its end.

    Flushing several small files at once is faster than flushing each in turn. The files
    appear only when the block ends, so they cannot be read inside it, and they never
    appear if it fails. Write any completion marker after the block.
    """
    if _WAITING.get() is not None:
        yield  # nested: the outer block flushes
        return
    waiting = _PendingWrites()
    try:
        with temporarily_set(_WAITING, waiting):
            yield
        for place, temporary in waiting.files.items():
            with writing(place):
                _sync_file(temporary)
        for place, temporary in waiting.files.items():
            with writing(place):
                os.replace(temporary, place)
    except BaseException:
        for temporary in waiting.files.values():
            with suppress(OSError):
                temporary.unlink(missing_ok=True)
        raise
    for folder in waiting.folders:
        with writing(folder):
            sync_folder(folder)


def write_file(path: Path, data: bytes | memoryview, *, private: bool = False) -> None:
    """Write a file atomically and durably; see also ``together``.

    The folder must exist. A symlink is replaced, not followed. Only the owner may read
    a ``private`` file.
    """
    with writing(path, len(data)):
        replace_file(path, data, private=private)


def replace_file(
    path: Path, data: bytes | memoryview, *, private: bool = False
) -> None:
    """Write like ``write_file``, but leave ``OSError`` to the caller."""
    temporary = path.with_name(f".{path.name}.tmp-{os.getpid()}")
    durable = _WAITING.get() is None
    try:
        create_new_file(temporary, data, private=private, durable=durable)
    except FileExistsError:
        temporary.unlink()
        create_new_file(temporary, data, private=private, durable=durable)
    _rename_temporary_file(temporary, path)


def hard_link_identical_file(
    path: Path, data: bytes | memoryview, *, source: Path
) -> bool:
    """Create a private file as a hard link to a file with the same content.

    Either name can be moved, replaced or removed without affecting the other. The file
    is made read-only, because writing to it would change both.

    Returns:
        Whether the link was made. False if ``path`` exists, the source is missing or
        has different content, or the file system has no hard links.
    """
    if path.exists():
        return False
    temporary = path.with_name(f".{path.name}.tmp-{os.getpid()}")
    try:
        os.link(source, temporary, follow_symlinks=False)
        # Read through the new name: the source may be replaced at any moment.
        same = _has_content(temporary, data)
        if same:
            temporary.chmod(0o400)
    except OSError, NotImplementedError:
        same = False
    with writing(path):
        if same:
            if _WAITING.get() is None:
                _sync_file(temporary)  # the source's flush may have been deferred
            _rename_temporary_file(temporary, path)
        else:
            temporary.unlink(missing_ok=True)
    return same


def _has_content(path: Path, data: bytes | memoryview) -> bool:
    """Return whether a file has exactly this content, reading it in chunks."""
    left = memoryview(data)
    with open(open_file(path, os.O_RDONLY), "rb") as file:
        while part := file.read(2**20):
            if part != bytes(left[: len(part)]):
                return False
            left = left[len(part) :]
    return not left


def _rename_temporary_file(temporary: Path, path: Path) -> None:
    """Rename a temporary file, immediately or at the end of a ``together`` block."""
    if (waiting := _WAITING.get()) is not None:
        waiting.files[path] = temporary
        waiting.folders[path.parent] = None
        return
    try:
        os.replace(temporary, path)
    except BaseException:
        with suppress(OSError):
            temporary.unlink()
        raise
    sync_folder(path.parent)


def create_new_file(
    path: Path,
    data: bytes | memoryview,
    *,
    private: bool = False,
    durable: bool = True,
) -> None:
    """Create a file that must not exist yet; a crash may leave it incomplete.

    The directory entry is not flushed. If writing fails, the file is removed and the
    ``OSError`` propagates.
    """
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
    handle = open_file(path, flags, 0o600 if private else 0o644)
    try:
        try:
            write_all(handle, data)
            if durable:
                flush_to_disk(handle, path)
            elif _WAITING.get() is not None and not is_flush_deferred(path):
                start_writeback(handle)
        finally:
            os.close(handle)
    except BaseException:
        with suppress(OSError):
            path.unlink()
        raise


def append_to_file(
    handle: int, path: Path, data: bytes | memoryview, *, durable: bool = True
) -> None:
    """Append to a file; on failure, truncate it to its previous length."""
    before = os.fstat(handle).st_size
    try:
        write_all(handle, data)
        if durable:
            flush_to_disk(handle, path)
    except BaseException:
        with suppress(OSError):
            os.ftruncate(handle, before)
        raise


def make_folder(path: Path) -> None:
    """Create a folder and its parents durably, unless they exist."""
    missing = []
    while not path.is_dir():
        missing.append(path)
        path = path.parent
    for folder in reversed(missing):
        with writing(folder):
            folder.mkdir(exist_ok=True)  # another process may have created it
            if (waiting := _WAITING.get()) is None:
                sync_folder(folder.parent)
            else:
                waiting.folders[folder.parent] = None


def write_all(handle: int, data: bytes | memoryview) -> None:
    """Write all bytes, retrying after partial writes."""
    left = memoryview(data)
    while left:
        left = left[os.write(handle, left) :]


@contextmanager
def writing(path: Path, size: int = 0) -> Iterator[None]:
    """Raise ``StoreWriteError`` for an ``OSError`` while writing ``size`` bytes."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
            raise StoreWriteError(
                f"{path.name}: no space left in {path.parent}/ (needed "
                f"{max(1, math.ceil(size / 1000))} kB); {_describe_saved_state(path)}; "
                "free some space and try again"
            ) from error
        remedy = "check the folder's permissions or choose another one"
        if error.errno in (errno.EBUSY, errno.ENOTEMPTY):  # NFS keeps open files
            remedy = "close the programs that have files open there and try again"
        raise StoreWriteError(
            f"{path}: must be writable, got {cause(error)}; "
            f"{_describe_saved_state(path)}; {remedy}"
        ) from error


def _describe_saved_state(path: Path) -> str:
    """Describe how much of the run that contains a file is already on disk."""
    for folder in path.parents:
        if not (folder / "lock").is_file():
            continue
        if (folder / "done.json").is_file():
            return "the finished run is safe"
        found = [_CHECKPOINT.fullmatch(p.name) for p in (folder / "ckpt").glob("*")]
        rounds = [int(name[1]) for name in found if name]
        if rounds:
            return f"state up to round {max(rounds)} is safe"
        break
    return "what was written before is intact"


def _sync_file(path: Path) -> None:
    if is_flush_deferred(path):
        return
    handle = open_file(path, os.O_RDONLY)
    try:
        flush_to_disk(handle, path)
    finally:
        os.close(handle)


def cause(error: OSError) -> str:
    """Return the description of an ``OSError`` in lower case."""
    return (error.strerror or type(error).__name__).lower()


def to_json(where: str, value: object, *, indent: int | None = None) -> str:
    """Return canonical JSON: keys are sorted and equal values give equal strings.

    The result has no trailing newline, and no spaces if ``indent`` is None. ``where``
    names the file in errors.

    Raises:
        InvalidArgumentError: If the value holds anything else.
    """
    try:
        return _json_encoder(indent).encode(value)
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidArgumentError(
            f"{where}: must hold finite numbers, strings, lists and dictionaries, got "
            f"{validate.safe_repr(value)} ({error}); write null for non-finite values"
        ) from error


@cache
def _json_encoder(indent: int | None) -> json.JSONEncoder:
    return json.JSONEncoder(
        sort_keys=True,
        allow_nan=False,
        ensure_ascii=False,
        indent=indent,
        separators=(",", ": " if indent else ":"),
    )
