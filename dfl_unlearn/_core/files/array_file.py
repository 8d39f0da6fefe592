"""Loading of users' ``.npy``, ``.npz`` and ``.safetensors`` files, never of pickles."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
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
    path, where = Path(path), validate.strip_control_chars(str(path))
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
    with open_regular_file(path, where) as file:
        check_size(path.stat().st_size, where, max_bytes=most, remedy=remedy)
        try:
            if kind == ".safetensors":
                return load_file(path)
            if kind == ".npy":
                return {name: np.lib.format.read_array(file, allow_pickle=False)}
            with np.lib.npyio.NpzFile(file, allow_pickle=False) as archive:
                size = sum(member.file_size for member in archive.zip.infolist())
                check_size(size, f"{where}, unpacked,", max_bytes=most, remedy=remedy)
                return {key: archive[key].view() for key in archive}  # arrays only
        except InputTooLargeError:
            raise
        except Exception as error:  # the three parsers have many kinds of exception
            reason = validate.strip_control_chars(str(error))[:200]
            raise InputFileError(
                f"{where}: cannot be read as {kind} ({reason}); save it again, with "
                "plain numbers, and any texts as array.astype(str)"
            ) from error
