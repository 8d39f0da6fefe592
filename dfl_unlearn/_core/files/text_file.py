"""Reading of users' files, with a size limit and clear errors."""

import io
import json
from pathlib import Path

from dfl_unlearn.errors import InputFileError, InputTooLargeError


def read_text(path: Path, where: str, *, max_bytes: int, remedy: str) -> str:
    """Return the text of a regular file of at most ``max_bytes``; see ``decode``."""
    return decode(read_bytes(path, where, max_bytes=max_bytes, remedy=remedy), where)


def read_bytes(path: Path, where: str, *, max_bytes: int, remedy: str) -> bytes:
    """Return the bytes of a regular file of at most ``max_bytes``."""
    with open_regular_file(path, where, max_bytes=max_bytes, remedy=remedy) as file:
        return file.read()


def open_regular_file(
    path: Path, where: str, *, max_bytes: int, remedy: str
) -> io.BufferedReader:
    """Open a file of at most ``max_bytes``; no pipe or device, as it may not end."""
    try:
        if path.is_file():
            check_size(path.stat().st_size, where, max_bytes=max_bytes, remedy=remedy)
            return path.open("rb")
    except InputTooLargeError:
        raise
    except OSError as error:
        raise InputFileError(f"{where}: {str(error.strerror).lower()}") from error
    if path.is_dir():
        raise InputFileError(f"{where}: is a directory; give a file in it")
    cause = "must be a regular file" if path.exists() else "no such file"
    raise InputFileError(f"{where}: {cause}")


def check_size(size: int, where: str, *, max_bytes: int, remedy: str) -> None:
    """Refuse an input of more than ``max_bytes``."""
    if size > max_bytes:
        raise InputTooLargeError(
            f"{where} is {size / 2**20:,.5g} MB; limit {max_bytes / 2**20:,.5g} MB "
            f"{remedy}"
        )


def decode(data: bytes, where: str) -> str:
    """Decode UTF-8, 16 or 32, without a byte order mark and with uniform line ends."""
    try:
        text = io.TextIOWrapper(io.BytesIO(data), json.detect_encoding(data)).read()
    except UnicodeDecodeError as error:
        byte = error.start + len(data) - len(error.object)  # with the byte order mark
        raise InputFileError(
            f"{where}: not valid {error.encoding.upper()} at byte {byte}; save it as "
            "UTF-8 text"
        ) from error
    if (nul := text.find("\0")) >= 0:
        raise InputFileError(f"{where}: NUL at character {nul}; save it as UTF-8 text")
    return text
