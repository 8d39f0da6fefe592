"""Reading and writing of the package's own safetensors files."""

import json
import math
import os
from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.strict_json import from_json
from dfl_unlearn.errors import InvalidTypeError

MAX_HEADER = 16 * 2**20
DTYPES = {  # in the order in which tensors are stored
    "I64": "int64",
    "F64": "float64",
    "F32": "float32",
    "U8": "uint8",
    "BOOL": "bool",
}

type TensorForm = tuple[torch.dtype | str, tuple[int, ...]]
"""Expected dtype and shape of a stored tensor."""


def to_safetensors(
    where: str,
    tensors: Mapping[str, Tensor | NDArray[Any]],
    metadata: Mapping[str, str] | None = None,
) -> memoryview:
    """Serialise tensors to the same bytes as the safetensors library.

    The library copies the data twice into freshly allocated memory. This function takes
    a tenth of its time on 200 MB.

    Dtypes other than float32, float64, int64, uint8 and bool raise an
    ``InvalidTypeError`` that names the file ``where``.
    """
    arrays = {}
    for name, value in tensors.items():
        dtype = _dtype_name(value.dtype)
        if dtype not in DTYPES.values():
            raise InvalidTypeError(
                f"{where}: {name} must be one of {', '.join(DTYPES.values())}, got "
                f"{dtype}; convert it first"
            )
        array = value.detach().cpu().numpy() if isinstance(value, Tensor) else value
        # ascontiguousarray alone would give a scalar the shape (1,).
        arrays[name] = np.ascontiguousarray(array).reshape(array.shape)
    rank = {dtype: (place, kind) for place, (kind, dtype) in enumerate(DTYPES.items())}
    order = sorted(arrays, key=lambda name: (rank[str(arrays[name].dtype)], name))
    ends = np.cumsum([0, *(arrays[name].nbytes for name in order)]).tolist()
    header: dict[str, Any] = {"__metadata__": metadata} if metadata else {}
    header |= {
        name: {
            "dtype": rank[str(arrays[name].dtype)][1],
            "shape": arrays[name].shape,
            "data_offsets": [begin, end],
        }
        for name, (begin, end) in zip(order, pairwise(ends), strict=True)
    }
    text = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-len(text) % 8)
    start = 8 + len(text)
    content = np.empty(start + ends[-1], dtype=np.uint8)
    head = len(text).to_bytes(8, "little") + text
    content[:start] = np.frombuffer(head, dtype=np.uint8)
    for name, (begin, end) in zip(order, pairwise(ends), strict=True):
        content[start + begin : start + end] = arrays[name].reshape(-1).view(np.uint8)
    return content.data


def from_safetensors(
    path: Path, expected: Mapping[str, TensorForm] | None = None
) -> dict[str, Tensor]:
    """Load a safetensors file to the CPU, validating it before any allocation.

    ``expected`` maps the exact set of names to (dtype, shape); None accepts any.

    Each tensor is read directly into its own memory. The library would map the file
    instead, and NFS cannot delete a file while it is mapped.

    Raises:
        ValueError: If the file is damaged, its header exceeds 16 MiB, the tensors are
            not contiguous or do not fill the file, a dtype is not supported, or the
            tensors differ from ``expected``.
    """
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        length = int.from_bytes(file.read(8), "little")
        if not 2 <= length <= min(MAX_HEADER, size - 8):
            raise ValueError(f"a header of {length} bytes in a file of {size}")
        header = from_json(file.read(length).decode())
        found = _parse_header(header, size - 8 - length)
        if expected is not None:
            _check_forms(found, expected)
        tensors = {}
        for name in sorted(found, key=lambda name: header[name]["data_offsets"]):
            dtype, shape = found[name]
            tensor = torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
            if file.readinto(tensor.view(-1).numpy().data) != tensor.nbytes:
                raise ValueError(f"too few bytes for {validate.safe_repr(name)}")
            tensors[name] = tensor
    return tensors


def _check_forms(
    found: Mapping[str, TensorForm], expected: Mapping[str, TensorForm]
) -> None:
    wanted = {name: (_dtype_name(d), tuple(s)) for name, (d, s) in expected.items()}
    for name in sorted(wanted.keys() | found.keys()):
        if found.get(name) != wanted.get(name):
            raise ValueError(
                f"{_format_dtype_and_shape(found.get(name))} for "
                f"{validate.safe_repr(name)} instead of "
                f"{_format_dtype_and_shape(wanted.get(name))}"
            )


def _parse_header(header: Any, size: int) -> dict[str, tuple[str, tuple[int, ...]]]:
    """Validate the byte offsets and return name -> (dtype, shape)."""
    if not isinstance(header, dict):
        raise ValueError("a header that is not a dictionary")
    forms, parts = {}, []
    for name, entry in header.items():
        if name == "__metadata__":
            continue
        keys = entry.keys() if isinstance(entry, dict) else None
        if keys != {"dtype", "shape", "data_offsets"}:
            raise ValueError(f"a damaged entry for {validate.safe_repr(name)}")
        dtype, shape, offsets = entry["dtype"], entry["shape"], entry["data_offsets"]
        if not isinstance(dtype, str) or dtype not in DTYPES:
            raise ValueError(f"the type {validate.safe_repr(dtype)}")
        if not _is_size_list(shape) or not _is_size_list(offsets) or len(offsets) != 2:
            raise ValueError(
                f"an invalid shape or offset of {validate.safe_repr(name)}"
            )
        kind = np.dtype(DTYPES[dtype])
        # A zero dimension can hide others that are too large for any array.
        if math.prod(length or 1 for length in shape) >= 2**60:
            raise ValueError(f"the shape {validate.safe_repr(tuple(shape))}")
        begin, end = offsets
        if end - begin != math.prod(shape) * kind.itemsize:
            raise ValueError(
                f"{end - begin} bytes for {validate.safe_repr(name)} of shape "
                f"{validate.safe_repr(tuple(shape))}"
            )
        forms[name] = kind.name, tuple(shape)
        parts.append((begin, end))
    at = 0
    for begin, end in sorted(parts):
        if begin != at:
            raise ValueError(f"tensors with a gap or an overlap at byte {at}")
        at = end
    if at != size:
        raise ValueError(f"{size} bytes of tensors where the header says {at}")
    return forms


def _is_size_list(value: object) -> bool:
    return isinstance(value, list) and all(type(x) is int and x >= 0 for x in value)


def _dtype_name(dtype: object) -> str:
    return str(dtype).removeprefix("torch.")


def _format_dtype_and_shape(form: TensorForm | None) -> str:
    return "nothing" if form is None else f"{form[0]} of shape {form[1]}"
