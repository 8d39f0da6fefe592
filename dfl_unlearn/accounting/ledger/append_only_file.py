"""An append-only file whose lines are synced to disk before a write returns."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.atomic_write import append_to_file, create_new_file
from dfl_unlearn._core.files.filesystem import open_file, sync_folder
from dfl_unlearn.errors import (
    InputFileError,
    InvalidArgumentError,
    LedgerCorruptError,
    StoreWriteError,
    UnsafeFormatError,
)


class Journal:
    """A file that grows by complete lines, each durable when ``append`` returns.

    The file is reopened for each write, so nothing has to be closed. Its size is
    compared each time with the last known size, which detects a second writer.
    """

    def __init__(self, path: Path, *, size: int, torn: int = 0) -> None:
        """Continue a file that was just read.

        ``torn`` is the length of a truncated last line, which the next append removes.
        """
        self.path = path
        self._size = size
        self._torn = torn

    @classmethod
    def create(cls, path: Path, content: bytes) -> Journal:
        """Create a durable file with initial lines, readable by its owner only.

        ``path`` must not exist, not even as a symbolic link.
        """
        with _translate_write_errors(path):
            try:
                create_new_file(path, content, private=True)
            except FileExistsError as error:
                raise InvalidArgumentError(
                    f"path: must not exist yet, got {validate.safe_repr(str(path))}; "
                    "continue it with PrivacyLedger.load, or choose another name"
                ) from error
            sync_folder(path.parent)
        return cls(path, size=len(content))

    def append(self, content: bytes) -> None:
        """Append complete lines and return once they are on disk.

        ``content`` includes the newlines. On failure, none of the lines remains.
        """
        with _translate_write_errors(self.path):
            handle = open_file(self.path, os.O_APPEND | os.O_WRONLY)
            try:
                found, known = os.fstat(handle).st_size, self._size + self._torn
                if found != known:
                    raise LedgerCorruptError(
                        f"{self.path.name}: must be {known} bytes as last read, got "
                        f"{found}; another process wrote to it, load it again"
                    )
                if self._torn:
                    os.ftruncate(handle, self._size)
                    self._torn = 0
                append_to_file(handle, self.path, content)
            finally:
                os.close(handle)
        self._size += len(content)


def read_journal(path: Path) -> bytes:
    """Return a journal's bytes."""
    try:
        handle = open_file(path, os.O_RDONLY)
        with os.fdopen(handle, "rb") as file:
            return file.read()
    except OSError as error:
        shown = validate.safe_repr(str(path))
        if error.errno == errno.ELOOP:
            raise UnsafeFormatError(
                f"{shown}: must be a file, got a symbolic link; name the file itself"
            ) from error
        raise InputFileError(
            f"{shown}: must be a readable file, got: {error.strerror}; check the path"
        ) from error


def with_lines_of_the_run(lines: list[bytes], path: Path) -> list[bytes]:
    """Return the whole chain if a file holds only its last line; else ``lines``.

    A commit leaves that much of ``outcomes/*/ledger.jsonl``, because the ledger of the
    run folder then begins with the same lines.
    """
    if len(lines) != 1 or path.parent.parent.name != "outcomes":
        return lines
    place = path.parents[2] / path.name
    whole = read_journal(place).split(b"\n") if place.is_file() else []
    return whole[: whole.index(lines[0]) + 1] if lines[0] in whole else lines


@contextmanager
def _translate_write_errors(path: Path) -> Iterator[None]:
    """Convert an ``OSError`` into an error saying that nothing was released."""
    try:
        yield
    except OSError as error:
        raise StoreWriteError(
            f"{path.name}: must be writable, got: {error.strerror} in "
            f"{validate.safe_repr(str(path.parent))}; nothing was released, free disk "
            "space or fix the permissions and run again"
        ) from error
