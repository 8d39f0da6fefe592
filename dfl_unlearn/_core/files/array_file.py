"""Safe loading of untrusted ``.npy``, ``.npz`` and ``.safetensors`` files.

Sizes declared in the zip directory and the headers are checked against the file before
memory is allocated for an array. Object arrays and pickle-based formats are rejected. A
file can therefore neither run code nor use more memory than the limit. The formats are
those of the NumPy enhancement proposal on ``.npy`` (versions 1 and 2), PKZIP and
safetensors.
"""

import math
import os
import stat
import struct
import tokenize
import zipfile
import zlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Any

import numpy as np
from numpy.lib import format as npy
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.corruption_errors import SENSELESS
from dfl_unlearn._core.files.safetensors_io import DTYPES as KINDS
from dfl_unlearn._core.files.safetensors_io import MAX_HEADER
from dfl_unlearn._core.files.strict_json import from_json
from dfl_unlearn._core.run_size_limits import LOAD_BYTES
from dfl_unlearn.errors import (
    InputFileError,
    InputTooLargeError,
    ResourceError,
    UnsafeFormatError,
    UnsupportedFormatError,
)

Arrays = dict[str, NDArray[Any]]

MAX_MEMBERS = 4096
DTYPES = ("float32", "float64", "int64", "uint8", "bool")

# Extensions of formats that can run code when loaded.
_CODE = {".bin", ".ckpt", ".dill", ".joblib", ".pickle", ".pkl", ".pt", ".pth"}
_HEADERS = {(1, 0): npy.read_array_header_1_0, (2, 0): npy.read_array_header_2_0}
_MOST_RATIO = 1032  # maximum compression ratio of deflate
_BLOCK = 2**20
# Exceptions that the header and zip parsers raise on malformed input.
_DAMAGED = (
    *SENSELESS,  # includes JSON and Unicode errors
    SyntaxError,
    EOFError,
    MemoryError,
    RuntimeError,
    struct.error,
    tokenize.TokenError,  # NumPy tokenizes unusual headers
    zipfile.BadZipFile,
    zlib.error,
    OSError,
)


def read_arrays(
    path: str | Path,
    *,
    names: Sequence[str] | None = None,
    max_load_bytes: int = LOAD_BYTES.most,
    any_plain_type: bool = False,
) -> Arrays:
    """Read the arrays of an untrusted file.

    Args:
        path: A ``.npz``, ``.npy`` or ``.safetensors`` file. The single array of a
            ``.npy`` file takes its name from ``names``, or is called ``array``.
        names: The exact set of names that the file must contain; None accepts any.
        max_load_bytes: Limit on the total size of the arrays, in bytes.
        any_plain_type: Whether NumPy's files may also hold strings, and integers of any
            width.

    Returns:
        Writable arrays by name, with the stored shapes. Each is little-endian float32,
        float64, int64, uint8 or bool.

    Raises:
        UnsafeFormatError: If the file has a pickle extension or an object array.
        UnsupportedFormatError: If the file type or a dtype is not supported.
        InputTooLargeError: If its arrays are larger than the limit.
        InputFileError: If the file is missing, damaged or inconsistent, or contains
            other names.
    """
    path = Path(path)
    where = validate.strip_control_chars(str(path))
    validate.integer(max_load_bytes=max_load_bytes, at_least=1)
    kind = path.suffix.lower()
    if kind in _CODE:
        raise UnsafeFormatError(
            f"{where}: {kind} files may contain executable pickle data; this program "
            "never loads them. Convert it in a place you trust, e.g.: python -c "
            '"import torch, safetensors.torch as s; s.save_file(torch.load('
            "'model.pt', weights_only=True), 'model.safetensors')\", then pass the "
            ".safetensors or an .npz"
        )
    if kind not in _READERS:
        raise UnsupportedFormatError(
            f"{where}: must end in {', '.join(_READERS)}, got "
            f"{validate.safe_repr(kind)}; save the arrays with numpy.savez"
        )
    with _open_regular_file(path, where) as file:
        reader = _ArrayFileReader(
            where, max_load_bytes, os.fstat(file.fileno()).st_size, any_plain_type
        )
        try:
            found = _READERS[kind](reader, file)
        except (InputFileError, UnsafeFormatError):
            raise
        except _DAMAGED as error:
            reason = validate.strip_control_chars(str(error) or type(error).__name__)[
                :200
            ]
            raise InputFileError(
                f"{where}: cannot be read as {kind} ({reason}); the file is damaged, "
                "save it again"
            ) from error
    if kind == ".npy":
        found = {(names or ("array",))[0]: found["array"]}
    _check_array_names(where, found, names)
    return found


def _open_regular_file(path: Path, where: str) -> IO[bytes]:
    """Open a regular file; pipes and devices are rejected as they may never end."""
    try:
        flags = getattr(os, "O_NONBLOCK", 0) | getattr(os, "O_BINARY", 0)
        handle = os.open(path, os.O_RDONLY | flags)
    except (FileNotFoundError, NotADirectoryError) as error:
        raise InputFileError(f"{where}: no such file") from error
    except PermissionError as error:
        raise InputFileError(f"{where}: no permission to read it") from error
    except (OSError, ValueError) as error:
        raise InputFileError(f"{where}: cannot be read ({error})") from error
    mode = os.fstat(handle).st_mode
    if not stat.S_ISREG(mode):
        os.close(handle)
        what = "is a directory" if stat.S_ISDIR(mode) else "is not a regular file"
        raise InputFileError(f"{where}: {what}; give a file with arrays")
    return os.fdopen(handle, "rb")


def _check_array_names(where: str, found: Arrays, names: Sequence[str] | None) -> None:
    if names is None or set(names) == set(found):
        return
    wanted, got = (
        ", ".join(map(_format_name, sorted(part))) for part in (names, found)
    )
    raise InputFileError(
        f"{where}: must hold exactly the arrays {wanted}, got {got or 'none'}; save "
        "them under these names"
    )


def _format_name(name: str) -> str:
    return validate.strip_control_chars(name)[:80]


class _ArrayFileReader:
    """Reads one file, checking every size against the limit and the file size."""

    def __init__(self, where: str, limit: int, size: int, any_plain_type: bool) -> None:
        self.where = where
        self.limit = limit
        self.size = size
        self.any_plain_type = any_plain_type

    def read_npy(self, file: IO[bytes]) -> Arrays:
        return {"array": self._read_npy_array(file, self.size, "array")}

    def read_npz(self, file: IO[bytes]) -> Arrays:
        self._check_zip_directory_size(file)
        found: Arrays = {}
        with zipfile.ZipFile(file) as archive:
            members = archive.infolist()
            self._check_zip_members(members)
            for member in members:
                name = member.filename.removesuffix(".npy")
                with archive.open(member) as content:
                    found[name] = self._read_npy_array(content, member.file_size, name)
                    if content.read(1):
                        raise ValueError(f"{name}: more bytes than the directory says")
        return found

    def read_safetensors(self, file: IO[bytes]) -> Arrays:
        length = int.from_bytes(file.read(8), "little")
        if not 2 <= length <= min(MAX_HEADER, self.size - 8):
            raise ValueError(f"a header of {length} bytes")
        header = from_json(file.read(length).decode())
        header.pop("__metadata__", None)
        self._check_total_bytes(self.size - 8 - length)
        parts = []
        for name, entry in header.items():
            if set(entry) != {"dtype", "shape", "data_offsets"}:
                raise ValueError(f"{_format_name(name)}: an entry with unexpected keys")
            dtype = np.dtype(self._check_dtype(KINDS.get(entry["dtype"]), name, entry))
            begin, end = (
                _check_nonnegative_int(offset) for offset in entry["data_offsets"]
            )
            shape = tuple(_check_nonnegative_int(side) for side in entry["shape"])
            if math.prod(shape) * dtype.itemsize != end - begin:
                raise ValueError(
                    f"{_format_name(name)}: a shape that does not match its offsets"
                )
            parts.append((begin, end, name, dtype, shape))
        found: Arrays = {}
        place = 0
        for begin, end, name, dtype, shape in sorted(parts, key=lambda part: part[:2]):
            if begin != place:
                raise ValueError(
                    f"{_format_name(name)}: a gap or an overlap before its data"
                )
            found[name] = _read_array_data(file, dtype, shape)
            place = end
        if rest := self.size - 8 - length - place:
            raise ValueError(f"{rest} bytes that belong to no array")
        return {name: found[name] for name in header}

    # --- checks that run before memory is allocated ---------------------------------

    def _check_total_bytes(self, nbytes: int) -> None:
        if nbytes > self.limit:
            raise InputTooLargeError(
                f"{self.where}: holds {nbytes / 2**20:.4g} MB of arrays; limit "
                f"{self.limit / 2**20:.4g} MB (raise it with max_load_bytes)"
            )

    def _check_zip_directory_size(self, file: IO[bytes]) -> None:
        """Reject a zip directory that would itself use too much memory."""
        file.seek(max(0, self.size - 2**16 - 22))
        tail = file.read()
        at = tail.rfind(b"PK\x05\x06")
        if at < 0 or len(tail) < at + 22:
            raise ValueError("no zip directory at its end")
        (length,) = struct.unpack_from("<L", tail, at + 12)
        locator = at - 20
        if locator >= 0 and tail[locator : locator + 4] == b"PK\x06\x07":
            (place,) = struct.unpack_from("<Q", tail, locator + 8)
            file.seek(min(place, self.size))
            record = file.read(56)
            (length,) = struct.unpack_from("<Q", record, 40)
        if length > MAX_HEADER:
            raise InputTooLargeError(
                f"{self.where}: its zip directory has {length} bytes; limit "
                f"{MAX_HEADER}"
            )
        file.seek(0)

    def _check_zip_members(self, members: list[zipfile.ZipInfo]) -> None:
        names = [member.filename for member in members]
        if len(members) > MAX_MEMBERS:
            raise InputTooLargeError(
                f"{self.where}: holds {len(members)} arrays; limit {MAX_MEMBERS}"
            )
        if len(set(names)) < len(names):
            raise ValueError("two arrays with the same name")
        for member in members:
            if not member.filename.endswith(".npy") or "/" in member.filename:
                raise ValueError(
                    f"{_format_name(member.filename)!r}, which is not an array"
                )
            if member.flag_bits & 1:
                raise ValueError("encrypted members")
            if member.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
                raise ValueError("a compression that NumPy does not write")
        self._check_total_bytes(sum(member.file_size for member in members))
        if sum(member.compress_size for member in members) > self.size:
            raise ValueError("overlapping members")
        for member in members:
            packed = member.compress_type == zipfile.ZIP_DEFLATED
            most = member.compress_size * (_MOST_RATIO if packed else 1)
            if member.file_size > most:
                raise ValueError(
                    f"{_format_name(member.filename)}: an impossible declared size"
                )

    def _read_npy_array(self, file: IO[bytes], size: int, name: str) -> NDArray[Any]:
        """Read one array of ``size`` bytes, header included."""
        version = npy.read_magic(file)
        if version not in _HEADERS:
            raise ValueError(f"version {version[0]}.{version[1]} of the format")
        shape, column_order, dtype = _HEADERS[version](file)
        if dtype.hasobject:
            raise UnsafeFormatError(
                f"{self.where}: {_format_name(name)} holds Python objects, which are "
                "stored as executable pickle data and never loaded; save plain numbers"
                + (", or array.astype(str)" if self.any_plain_type else "")
            )
        kind = dtype.name if dtype.isnative or dtype.itemsize == 1 else None
        plain = self.any_plain_type and dtype.kind in "iuSU" and dtype.itemsize
        allowed = kind in DTYPES or plain
        self._check_dtype(kind if allowed else None, name, {"dtype": str(dtype)})
        sides = tuple(_check_nonnegative_int(side) for side in shape)
        nbytes = math.prod(sides) * dtype.itemsize
        header = file.tell()
        if nbytes != size - header:
            raise ValueError(
                f"{_format_name(name)}: shape {validate.safe_repr(shape)} of {dtype} "
                f"needs {nbytes} bytes, there are {size - header}"
            )
        self._check_total_bytes(nbytes)
        order = sides[::-1] if column_order else sides
        array: NDArray[Any] = _read_array_data(file, dtype, order)
        return array.T if column_order else array

    def _check_dtype(
        self, dtype: str | None, name: str, entry: Mapping[str, Any]
    ) -> str:
        if dtype is None:
            raise UnsupportedFormatError(
                f"{self.where}: {_format_name(name)} must be one of "
                f"{', '.join(DTYPES)} in little-endian order, got "
                f"{validate.safe_repr(entry['dtype'])}; convert it"
            )
        return dtype


_READERS = {
    ".npz": _ArrayFileReader.read_npz,
    ".npy": _ArrayFileReader.read_npy,
    ".safetensors": _ArrayFileReader.read_safetensors,
}


def _read_array_data(
    file: IO[bytes], dtype: np.dtype[Any], shape: tuple[int, ...]
) -> NDArray[Any]:
    """Read an array in blocks, touching memory only as bytes arrive."""
    try:
        array: NDArray[Any] = np.empty(shape, dtype)
    except MemoryError as error:
        raise ResourceError(f"array: {error}; load fewer or smaller arrays") from error
    view = array.reshape(-1).view(np.uint8)
    for begin in range(0, len(view), _BLOCK):
        piece = file.read(min(_BLOCK, len(view) - begin))
        if len(piece) != min(_BLOCK, len(view) - begin):
            raise EOFError("fewer bytes than declared")
        view[begin : begin + len(piece)] = np.frombuffer(piece, np.uint8)
    if dtype == np.bool_ and len(view) and view.max() > 1:
        raise ValueError("booleans that are neither 0 nor 1")
    return array


def _check_nonnegative_int(value: object) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value < 2**63:
        raise ValueError(f"a size of {validate.safe_repr(value)}")
    return value
