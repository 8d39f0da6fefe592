"""Loading of users' ``.npy``, ``.npz`` and ``.safetensors`` files, never of pickles."""

import io
import math
import zipfile
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Any

import numpy as np
from numpy.lib import format as npy
from numpy.typing import NDArray
from safetensors.numpy import load_file

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.text_file import check_size, open_regular_file
from dfl_unlearn._core.run_size_limits import LOAD_BYTES
from dfl_unlearn.errors import (
    InputFileError,
    InputTooLargeError,
    UnsafeFormatError,
    UnsupportedFormatError,
)

DTYPES = ("float32", "float64", "int64", "uint8", "bool")

_PICKLES = {".bin", ".ckpt", ".dill", ".joblib", ".pickle", ".pkl", ".pt", ".pth"}
_HEADER_BYTES = 2**14  # NumPy accepts headers of up to 10,000 characters


def read_arrays(
    path: str | Path,
    *,
    names: Sequence[str] | None = None,
    max_load_bytes: int = LOAD_BYTES.most,
    any_plain_type: bool = False,
) -> dict[str, NDArray[Any]]:
    """Return the arrays of a file by name, if together they fit ``max_load_bytes``.

    The file must hold exactly the arrays ``names``, if given. That of a ``.npy`` file
    takes the first name, or ``array``. Their types must be among ``DTYPES``, but
    ``any_plain_type`` also allows strings, and integers of any width.
    """
    path, where = Path(path), validate.safe_path(path)
    validate.integer(max_load_bytes=max_load_bytes, at_least=1)
    kind = path.suffix.lower()
    if kind in _PICKLES:
        raise UnsafeFormatError(
            f"{where}: {kind} files may contain executable pickle data; this program "
            "never loads them. Convert it in a place you trust, with "
            "safetensors.torch.save_file, or to an .npz with numpy.savez"
        )
    if kind not in (".npz", ".npy", ".safetensors"):
        raise UnsupportedFormatError(
            f"{where}: must end in .npz, .npy, .safetensors, got "
            f"{validate.safe_repr(kind)}; save the arrays with numpy.savez"
        )
    found = _load(path, where, (names or ("array",))[0], max_load_bytes)
    for name, array in found.items():
        dtype = array.dtype
        is_plain = any_plain_type and dtype.kind in "iuSU"
        if not (dtype.name in DTYPES or is_plain) or not dtype.isnative:
            raise UnsupportedFormatError(
                f"{where}: {validate.safe_repr(name)} must be one of "
                f"{', '.join(DTYPES)} in little-endian order, got {dtype}; convert it"
            )
        if dtype.kind == "b" and array.view(np.uint8).max(initial=0) > 1:
            raise InputFileError(f"{where}: has damaged booleans; save it again")
    if names is not None and set(names) != set(found):
        raise InputFileError(
            f"{where}: must hold exactly the arrays {', '.join(sorted(names))}, got "
            f"{validate.safe_repr(sorted(found))}; save them under these names"
        )
    return found


def _load(path: Path, where: str, name: str, most: int) -> dict[str, NDArray[Any]]:
    kind, remedy = path.suffix.lower(), "(raise it with max_load_bytes)"
    with open_regular_file(path, where, max_bytes=most, remedy=remedy) as file:
        try:
            if kind == ".safetensors":
                return load_file(path)
            if kind == ".npy":
                return {name: _read_npy(file, path.stat().st_size, where)}
            with zipfile.ZipFile(file) as archive:
                members = archive.infolist()
                size = sum(member.file_size for member in members)
                check_size(size, f"{where}, unpacked,", max_bytes=most, remedy=remedy)
                return {
                    x.filename.removesuffix(".npy"): _read_npy(
                        archive.open(x), size, where
                    )
                    for x in members
                }
        except InputTooLargeError, UnsafeFormatError:
            raise
        except Exception as error:  # the three parsers have many kinds of exception
            reason = validate.strip_control_chars(str(error))[:200]
            raise InputFileError(
                f"{where}: cannot be read as {kind} ({reason}); save it again, with "
                "plain numbers"
            ) from error


def _read_npy(file: IO[bytes], size: int, where: str) -> NDArray[Any]:
    """Read one array, unless its header asks for more memory than ``size`` bytes."""
    # A file would reserve the length that a damaged header states, up to 4 GB.
    header = io.BytesIO(file.read(_HEADER_BYTES))
    is_short = npy.read_magic(header) == (1, 0)
    read_header = npy.read_array_header_1_0 if is_short else npy.read_array_header_2_0
    shape, _, dtype = read_header(header)
    if dtype.hasobject:
        raise UnsafeFormatError(
            f"{where}: holds Python objects, which are stored as executable pickle "
            "data and never loaded; save plain numbers, and texts as array.astype(str)"
        )
    if math.prod(map(abs, shape)) * dtype.itemsize > size:
        raise ValueError(f"too few bytes for the shape {shape}")
    file.seek(0)
    return npy.read_array(file, allow_pickle=False)
