"""Single files: written whole or not at all, read strictly.

A file is written beside its place, made durable and then moved there, so neither a
reader nor a crash ever sees half of it. Rules: ``docs/run-folder.md``.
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

from dfl_unlearn._base import validate
from dfl_unlearn._files.disk import (
    is_put_off,
    open_file,
    start_writing,
    sync,
    sync_folder,
)
from dfl_unlearn._files.json_text import from_json
from dfl_unlearn._files.tensors import TensorForm, from_safetensors, to_safetensors
from dfl_unlearn.errors import InvalidArgumentError, StoreWriteError

__all__ = [
    "TensorForm",
    "cause",
    "extend_file",
    "from_json",
    "from_safetensors",
    "link_file",
    "make_folder",
    "new_file",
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
class _Waiting:
    """What a block of ``together`` has written and not yet put in its place."""

    files: dict[Path, Path] = field(default_factory=dict)  # place -> temporary file
    folders: dict[Path, None] = field(default_factory=dict)


_WAITING: ContextVar[_Waiting | None] = ContextVar("_WAITING", default=None)


@contextmanager
def together() -> Iterator[None]:
    """Make the files written in this block durable together, at its end.

    A disk needs less time for several small files than for one after the other. None
    is in its place before the block ends, so none can be read in it; if the block
    fails, none ever is. What says that they are complete is written after it.

    Yields:
        Nothing.
    """
    if _WAITING.get() is not None:
        yield  # the outer block's end is this one's
        return
    waiting = _Waiting()
    token = _WAITING.set(waiting)
    try:
        try:
            yield
        finally:
            _WAITING.reset(token)
        for place, temporary in waiting.files.items():
            with writing(place):
                _sync(temporary)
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
    """Write a file whole or not at all, and durably; see also ``together``.

    Args:
        path: Where it goes; its folder exists. A link there is replaced, not followed.
        data: The content.
        private: Whether only the owner may read it.
    """
    with writing(path, len(data)):
        replace_file(path, data, private=private)


def replace_file(
    path: Path, data: bytes | memoryview, *, private: bool = False
) -> None:
    """Do what ``write_file`` does for callers with a message of their own."""
    temporary = path.with_name(f".{path.name}.tmp-{os.getpid()}")
    durable = _WAITING.get() is None
    try:
        new_file(temporary, data, private=private, durable=durable)
    except FileExistsError:
        temporary.unlink()
        new_file(temporary, data, private=private, durable=durable)
    _put_in_place(temporary, path)


def link_file(path: Path, data: bytes | memoryview, *, source: Path) -> bool:
    """Make a new private file as a second name of one that has the same content.

    Either name can be moved, replaced or removed without harm to the other. The file
    becomes read-only, since writing into it would change both.

    - returns: Whether it was done; not if the source is gone or has other content, or
      if the file system has no hard links.
    """
    if path.exists():
        return False
    temporary = path.with_name(f".{path.name}.tmp-{os.getpid()}")
    try:
        os.link(source, temporary, follow_symlinks=False)
        # Read under the new name: the source may be replaced at any moment.
        same = _holds(temporary, data)
        if same:
            temporary.chmod(0o400)
    except (OSError, NotImplementedError):
        same = False
    with writing(path):
        if same:
            if _WAITING.get() is None:
                _sync(temporary)  # the source's flush may have been put off
            _put_in_place(temporary, path)
        else:
            temporary.unlink(missing_ok=True)
    return same


def _holds(path: Path, data: bytes | memoryview) -> bool:
    """Compare a file with bytes, a part at a time."""
    left = memoryview(data)
    with open(open_file(path, os.O_RDONLY), "rb") as file:
        while part := file.read(2**20):
            if part != bytes(left[: len(part)]):
                return False
            left = left[len(part) :]
    return not left


def _put_in_place(temporary: Path, path: Path) -> None:
    """Move a file to its place: at once, or at the end of a block of ``together``."""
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


def new_file(
    path: Path,
    data: bytes | memoryview,
    *,
    private: bool = False,
    durable: bool = True,
) -> None:
    """Write a file in its place, where nothing may be; a crash may leave half of it.

    - path: The file; its folder's entry is not made durable.
    - raises OSError: What the system refuses; the file is gone then.
    """
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
    handle = open_file(path, flags, 0o600 if private else 0o644)
    try:
        try:
            write_all(handle, data)
            if durable:
                sync(handle, path)
            elif _WAITING.get() is not None and not is_put_off(path):
                start_writing(handle)
        finally:
            os.close(handle)
    except BaseException:
        with suppress(OSError):
            path.unlink()
        raise


def extend_file(
    handle: int, path: Path, data: bytes | memoryview, *, durable: bool = True
) -> None:
    """Add to the end of a file; where that fails the file is as it was."""
    before = os.fstat(handle).st_size
    try:
        write_all(handle, data)
        if durable:
            sync(handle, path)
    except BaseException:
        with suppress(OSError):
            os.ftruncate(handle, before)
        raise


def make_folder(path: Path) -> None:
    """Make a folder and those above it, durably; one that is there stays."""
    missing = []
    while not path.is_dir():
        missing.append(path)
        path = path.parent
    for folder in reversed(missing):
        with writing(folder):
            folder.mkdir(exist_ok=True)  # another program may have been faster
            if (waiting := _WAITING.get()) is None:
                sync_folder(folder.parent)
            else:
                waiting.folders[folder.parent] = None


def write_all(handle: int, data: bytes | memoryview) -> None:
    """Write every byte; the system may take them in several parts."""
    left = memoryview(data)
    while left:
        left = left[os.write(handle, left) :]


@contextmanager
def writing(path: Path, size: int = 0) -> Iterator[None]:
    """Turn the system's refusals while writing into ``StoreWriteError``.

    Args:
        path: What is being written.
        size: Bytes needed.

    Yields:
        Nothing.

    Raises:
        StoreWriteError: If the disk is full or the place is not writable.
    """
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
            raise StoreWriteError(
                f"{path.name}: no space left in {path.parent}/ (needed "
                f"{max(1, math.ceil(size / 1000))} kB); {_safe(path)}; free some and "
                "repeat"
            ) from error
        raise StoreWriteError(
            f"{path}: must be writable, got {cause(error)}; {_safe(path)}; check the "
            "folder's rights or choose another one"
        ) from error


def _safe(path: Path) -> str:
    """Return what of the run that a file belongs to is on disk already."""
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


def _sync(path: Path) -> None:
    if is_put_off(path):
        return
    handle = open_file(path, os.O_RDONLY)
    try:
        sync(handle, path)
    finally:
        os.close(handle)


def cause(error: OSError) -> str:
    """Return the system's reason in words."""
    return (error.strerror or type(error).__name__).lower()


def to_json(where: str, value: object, *, indent: int | None = None) -> str:
    """Return canonical JSON: sorted keys, finite numbers, equal text for equal values.

    Args:
        where: The file's name, for the message.
        value: Dictionaries with string keys, lists, strings, finite numbers, booleans
            and None.
        indent: Spaces per level, or None for one line without spaces.

    Returns:
        The text, without a newline at the end.

    Raises:
        InvalidArgumentError: If the value holds anything else.
    """
    try:
        return _encoder(indent).encode(value)
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidArgumentError(
            f"{where}: must hold finite numbers, strings, lists and dictionaries, got "
            f"{validate.show(value)} ({error}); write null for what is not finite"
        ) from error


@cache
def _encoder(indent: int | None) -> json.JSONEncoder:
    return json.JSONEncoder(
        sort_keys=True,
        allow_nan=False,
        ensure_ascii=False,
        indent=indent,
        separators=(",", ": " if indent else ":"),
    )
