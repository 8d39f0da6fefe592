"""Conversion of user-supplied arrays, lists, tables and PyTorch datasets to tensors.

All user-supplied training and test data pass through ``read_rows``. Table columns are
aligned by name. Labels are left unchanged until those of all peers are known (see
``data.labels``).
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray
from torch import Tensor
from torch.utils.data import DataLoader, Dataset

from dfl_unlearn._base import validate
from dfl_unlearn._base.arrays import empty_rows
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.labels import Labels
from dfl_unlearn.errors import DataError, ResourceError

Rows = (
    tuple[Tensor | ArrayLike, Tensor | ArrayLike]
    | TensorBatch
    | Dataset[Any]
    | DataLoader[Any]
)
"""Inputs and labels of one peer, in any supported format."""

_SHARE = 0.8  # fraction of the free memory that loaded samples may use
_HALVES = (torch.float16, torch.bfloat16)
_WHOLE = (torch.bool, torch.int8, torch.int16, torch.int32, torch.int64)


@dataclass(frozen=True, kw_only=True, eq=False)
class Read:
    """Samples whose labels are not yet interpreted as classes or targets.

    Attributes:
        inputs: Shape ``(R, ...)``.
        labels: Numbers or strings, shape ``(R,)``.
        columns: Feature names, if the source is a table.
        classes: Names of the classes 0..C-1, if the source dataset has them.
    """

    inputs: Tensor
    labels: Labels
    columns: tuple[str, ...] | None = None
    classes: tuple[str, ...] | None = None

    def __len__(self) -> int:
        """Return the number of samples R."""
        return len(self.inputs)


def read_rows(
    place: str, given: Any, dtype: torch.dtype | None, coming: int = 0
) -> Read:
    """Convert user-supplied samples to tensors with the dtypes of the store.

    ``given`` is a pair ``(inputs, labels)`` of tensors, arrays, lists or pandas tables,
    or a PyTorch dataset or loader of such pairs. Floating-point inputs and targets are
    cast to ``dtype`` unless it is None.
    """
    if isinstance(given, TensorBatch):
        return Read(inputs=given.inputs, labels=given.labels)
    if isinstance(given, Dataset | DataLoader) or _are_items(given):
        from dfl_unlearn.data.formats.torch_sets import read_set

        found = read_set(place, given, coming)
    elif isinstance(given, tuple | list) and len(given) == 2:
        found = _pair(place, *given)
    else:
        remedy = "give two arrays, or a PyTorch Dataset"
        if is_table(given):
            remedy = "give (table[features], table[label]), or use PeerData.from_table"
        raise DataError(
            f"{place}: must be a pair (inputs, labels), got {_brief(given)}; {remedy}"
        )
    inputs, labels = found.inputs, found.labels
    if inputs.dtype in _HALVES:
        inputs = inputs.float()
    elif inputs.ndim == 2 and inputs.dtype in _WHOLE:  # a table of counts or codes
        inputs = inputs.double()
    if dtype is not None and inputs.is_floating_point():
        inputs = inputs.to(dtype)
    if isinstance(labels, Tensor):
        if labels.dtype in _HALVES:
            labels = labels.float()
        if dtype is not None and labels.is_floating_point():
            labels = labels.to(dtype)
        elif not labels.is_floating_point() and not labels.is_complex():
            labels = labels.to(torch.int64)
    _check(place, inputs, labels)
    return replace(found, inputs=inputs, labels=labels)


def align(places: Sequence[str], parts: list[Read], trained: int) -> list[Read]:
    """Put all parts' columns in the order of the first, and check compatibility.

    The first ``trained`` parts share the training store. The others are test sets,
    which may have a different floating-point type.
    """
    first, aligned = parts[0], []
    for at, (place, part) in enumerate(zip(places, parts, strict=True)):
        if part.columns != first.columns and part.columns and first.columns:
            if sorted(part.columns) != sorted(first.columns):
                other = sorted(set(part.columns) ^ set(first.columns))
                raise DataError(
                    f"{place}: must have the same columns as {places[0]}, got others: "
                    f"{validate.show(other)}; choose the same features"
                )
            order = [part.columns.index(name) for name in first.columns]
            part = replace(part, inputs=part.inputs[:, order], columns=first.columns)
        if at < trained:
            _check_alike(place, part, places[0], first)
        aligned.append(part)
    return aligned


def joined(parts: list[Read], labels: Sequence[Tensor]) -> TensorBatch:
    """Concatenate one or more parts, emptying the list to free each as it is copied."""
    first = parts[0].inputs
    inputs = empty_rows((sum(map(len, parts)), *first.shape[1:]), first.dtype)
    begin = 0
    while parts:
        part = parts.pop(0)
        inputs[begin : begin + len(part)] = part.inputs
        begin += len(part)
    return TensorBatch(inputs, torch.cat(list(labels)))


def is_table(given: object) -> bool:
    """Return whether an object is a pandas or polars DataFrame or Series."""
    kind = type(given)
    return kind.__module__.split(".")[0] in ("pandas", "polars") and kind.__name__ in (
        "DataFrame",
        "Series",
    )


def as_frame(given: Any) -> Any:
    """Convert a polars table to pandas; return anything else unchanged."""
    module = type(given).__module__.split(".")[0]
    return given.to_pandas() if module == "polars" else given


def features(place: str, frame: Any) -> tuple[Tensor, tuple[str, ...]]:
    """Return a DataFrame as a tensor ``(R, F)``, with its column names.

    The tensor is float32 if every column is, and float64 otherwise.
    """
    from pandas.api import types

    for at, (name, kind) in enumerate(zip(frame.columns, frame.dtypes, strict=True)):
        if not (types.is_numeric_dtype(kind) or types.is_bool_dtype(kind)) or (
            types.is_complex_dtype(kind)
        ):
            held = frame.iloc[:, at].dropna().tolist()
            got = validate.show(held[0]) if held else f"type {kind}"
            raise DataError(
                f"{place}: column {validate.show(name)} must hold numbers, got {got}; "
                "leave it out, or one-hot encode it with pandas.get_dummies"
            )
    narrow = len(frame.dtypes) and all(str(kind) == "float32" for kind in frame.dtypes)
    kind = np.float32 if narrow else np.float64
    array = frame.to_numpy(dtype=kind, na_value=np.nan)
    return _shared(array), tuple(map(str, frame.columns))


def as_labels(place: str, given: Any) -> Labels:
    """Convert numeric labels to a tensor, and string labels to an object array.

    A column of shape ``(R, 1)`` is flattened to ``(R,)``.
    """
    if isinstance(given, Tensor):
        return _flat(given.detach().cpu())
    if is_table(given):
        given = as_frame(given).to_numpy()
    mixed = isinstance(given, list | tuple) and any(isinstance(y, str) for y in given)
    array = np.asarray(given, dtype=np.object_ if mixed else None)
    if array.ndim == 2 and array.shape[1] == 1:
        array = array[:, 0]
    if array.dtype.kind in "OUS" and array.ndim == 1:
        return _objects(place, array)
    if array.dtype.kind == "f" and isinstance(given, list | tuple):
        array = array.astype(np.float32)  # as torch does for lists
    return _shared(array)


def _objects(place: str, array: NDArray[Any]) -> Labels:
    """Convert an object array of labels, which must be all strings or all numbers."""
    values = [
        value.decode("utf-8", "replace") if isinstance(value, bytes) else value
        for value in array.tolist()
    ]
    for row, value in enumerate(values):
        if value is None or value != value or str(value) in ("<NA>", "NaT"):
            raise DataError(
                f"{place}, record {row}: label is missing; leave the row out"
            )
    texts = isinstance(values[0], str) if values else False
    for row, value in enumerate(values):
        number = isinstance(value, int | float | np.number | np.bool_)
        if isinstance(value, str) != texts or not (texts or number):
            raise DataError(
                f"{place}, record {row}: label must be a "
                f"{'string' if texts else 'number'} like those before, got "
                f"{validate.show(value)}; use one type for all labels"
            )
    return np.array(values, dtype=np.object_) if texts else _shared(np.array(values))


def _pair(place: str, x: Any, y: Any) -> Read:
    """Read an ``(inputs, labels)`` pair of arrays, lists or tables."""
    if is_table(x) and is_table(y):
        _check_index(place, as_frame(x), as_frame(y))
    columns = None
    try:
        if is_table(x):
            frame = as_frame(x)
            frame = frame.to_frame() if frame.ndim == 1 else frame
            inputs, columns = features(place, frame)
        else:
            inputs = _tensor(x)
        labels = as_labels(place, y)
    except DataError:
        raise
    except (TypeError, ValueError, RuntimeError) as error:
        raise DataError(
            f"{place}: inputs and labels must be arrays of numbers, got "
            f"{_brief(x)} and {_brief(y)}; {validate.clean(str(error))[:200]}"
        ) from error
    return Read(inputs=inputs, labels=labels, columns=columns)


def _check_index(place: str, x: Any, y: Any) -> None:
    """Reject inputs and labels whose indexes are permutations of each other."""
    one, other = x.index, y.index
    if len(one) == len(other) and not one.equals(other) and one.is_unique:
        same = other.is_unique and len(one.difference(other)) == 0
        if same:
            raise DataError(
                f"{place}: rows of inputs and labels must be in one order, got the "
                f"index {validate.show(one[:3].tolist())}... and "
                f"{validate.show(other[:3].tolist())}...; give labels.loc[inputs."
                "index], or drop the index with reset_index(drop=True)"
            )


def _tensor(array: Any) -> Tensor:
    """Convert an array to a tensor, copying only if memory cannot be shared."""
    if isinstance(array, Tensor):
        return array.detach().cpu()
    if hasattr(array, "toarray"):  # a SciPy sparse matrix
        check_room("inputs", array.shape[0], 8 * math.prod(array.shape))
        array = array.toarray()
    if np.ma.is_masked(array):
        array = np.ma.filled(np.ma.asarray(array, np.float64), np.nan)
    if isinstance(array, np.ndarray):
        return _shared(array)
    if isinstance(array, list | tuple) and any(isinstance(x, Tensor) for x in array):
        return torch.stack([torch.as_tensor(x) for x in array]).detach().cpu()
    if isinstance(array, list | tuple) and any(
        isinstance(x, np.ndarray) for x in array
    ):
        return _shared(np.stack([np.asarray(x) for x in array]))
    tensor = torch.as_tensor(array)
    whole = not tensor.is_floating_point() and not tensor.is_complex()
    return tensor.to(torch.get_default_dtype()) if whole else tensor


def _shared(array: NDArray[Any]) -> Tensor:
    """Convert a NumPy array to a tensor, sharing memory where possible."""
    if array.dtype.byteorder == ">":
        array = array.astype(array.dtype.newbyteorder("="))
    if array.dtype.kind == "u" and array.dtype != np.uint8:
        array = array.astype(np.int64)
    return torch.as_tensor(np.require(array, requirements=["C", "W"])).detach().cpu()


def _flat(labels: Tensor) -> Tensor:
    return labels[:, 0] if labels.ndim == 2 and labels.shape[1] == 1 else labels


def _check(place: str, inputs: Tensor, labels: Labels) -> None:
    """Check shapes and types of one part."""
    stand_in = labels
    if isinstance(labels, np.ndarray):
        stand_in = torch.zeros(labels.shape, dtype=torch.int64)
    assert isinstance(stand_in, Tensor)
    rows, classes = len(inputs) if inputs.ndim else 0, stand_in.ndim == 2
    if classes and len(stand_in) == rows and stand_in.shape[1] > 1:
        raise DataError(
            f"{place}: labels: must be one number per record, shape ({rows},), got "
            f"{tuple(stand_in.shape)}; for one-hot labels give labels.argmax(1)"
        )
    try:
        TensorBatch(inputs, stand_in)
    except DataError as error:
        raise DataError(f"{place}: {error}") from None


def _check_alike(place: str, part: Read, leader: str, first: Read) -> None:
    """Reject a part whose dtypes or input shape differ from the first part's."""
    texts = isinstance(part.labels, np.ndarray), isinstance(first.labels, np.ndarray)
    kinds: tuple[tuple[str, object, object, str], ...] = (
        ("inputs", part.inputs.dtype, first.inputs.dtype, "pass dtype=torch.float32"),
        ("labels", part.labels.dtype, first.labels.dtype, "convert them"),
        (
            "inputs",
            tuple(part.inputs.shape[1:]),
            tuple(first.inputs.shape[1:]),
            "all peers share one model",
        ),
    )
    for what, given, needed, remedy in kinds:
        if what == "labels" and any(texts):
            continue  # data.labels reports this, showing both labels
        if given != needed:
            raise DataError(
                f"{place}: {what} must be {needed} like {leader}'s, got {given}; "
                f"{remedy}"
            )


def _are_items(given: Any) -> bool:
    """Return whether an object is a list of ``(input, label)`` pairs."""
    return isinstance(given, list) and all(
        isinstance(item, tuple)
        and len(item) == 2
        and not isinstance(item[0], list | tuple | int | float)
        and np.ndim(item[1]) == 0
        for item in given
    )


def _brief(value: object) -> str:
    """Describe a value briefly, using the shape of an array instead of its content."""
    shape = getattr(value, "shape", None)
    if is_table(value) or isinstance(shape, tuple):
        return f"a {type(value).__name__} of shape {validate.show(shape)}"
    return validate.show(value)


def check_room(place: str, rows: int, nbytes: int) -> None:
    """Raise before reading samples that would not fit into memory."""
    import psutil

    room = int(psutil.virtual_memory().available)
    if nbytes > _SHARE * room:
        raise ResourceError(
            f"{place}: {rows} samples need {nbytes / 1e9:.3g} GB of {room / 1e9:.3g} "
            "GB available; omit ToTensor (uint8 images need a quarter), make them "
            "smaller, or use a Subset"
        )
