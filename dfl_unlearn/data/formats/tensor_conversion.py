"""Conversion of user-supplied arrays, lists, tables and PyTorch datasets to tensors.

All user-supplied training and test data pass through ``samples_to_tensors``. Table
columns are aligned by name. Labels are left unchanged until those of all peers are
known (see ``data.labels``).

Each item of a PyTorch dataset is read once, so a random transform is fixed at its first
outcome. A few items are read again, and a warning is logged if they differ. A loader is
read in the order of its dataset, ignoring shuffling, and only for the samples it would
yield.
"""

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray
from torch import Tensor
from torch.utils import data as torch_data
from torch.utils.data import DataLoader, Dataset

from dfl_unlearn._core import validate
from dfl_unlearn._core.arrays import allocate_uninitialized
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.class_names import Sources, label_sources
from dfl_unlearn.data.formats.dataloader_indices import (
    loader_indices,
    samples_of_custom_loader,
)
from dfl_unlearn.data.formats.dataset_items import (
    ItemKeys,
    input_parts,
    input_to_array,
    label_keys,
    split_item,
)
from dfl_unlearn.data.formats.padding import CollatedItem, fits_into
from dfl_unlearn.data.formats.torchvision_bulk import read_images_in_bulk
from dfl_unlearn.data.input_layout import Name
from dfl_unlearn.data.labels import Labels
from dfl_unlearn.errors import DataError, ResourceError


class Indexed(Protocol):
    """Numbered items, such as a Hugging Face dataset."""

    def __len__(self) -> int:
        """Return the number of items."""

    def __getitem__(self, row: int, /) -> Any:
        """Return an item."""


Rows = (
    tuple[Tensor | ArrayLike | Mapping[str, Any] | tuple[Any, ...], Tensor | ArrayLike]
    | TensorBatch
    | Dataset[Any]
    | DataLoader[Any]
    | Mapping[str, Any]
    | Indexed
)
"""Inputs and labels of one peer, in any supported format."""

_SHARE = 0.8  # fraction of the free memory that loaded samples may use
_HALVES = (torch.float16, torch.bfloat16)
_WHOLE = (torch.bool, torch.int8, torch.int16, torch.int32, torch.int64)
_LOG = logging.getLogger(__name__)

_PROBES = 8  # samples read twice, to detect random transforms
_CHUNK = 256  # items per call of a custom collate function


@dataclass(frozen=True, kw_only=True, eq=False)
class RawSamples:
    """Samples whose labels are not yet interpreted as classes or targets.

    Attributes:
        inputs: Shape ``(R, ...)``.
        labels: Numbers or strings, shape ``(R,)``; or numbers, shape ``(R, K)``.
        columns: Feature names, if the source is a table.
        sources: The class names of the datasets that the labels come from.
        longest: The longest item, if a custom collate function made the inputs.
        padded: Whether some inputs were padded to the length of that item.
        note: A choice that was made in reading, of which the user must be told.
        dataset: The dataset that was read, without the subsets and loader around it.
        origin: The samples' indices in that dataset; None if all were read in order.
        pad: The collate function's padding, if some inputs needed it.
        parts: The inputs of samples that have several, each in its own dtype, until
            ``formats.input_parts`` joins them. ``inputs`` holds the main one, or zeros.
        main: As in ``InputLayout``.
        reducible: As in ``InputLayout``.
        ambiguous: Whether the parts may instead be samples, as in ``inputs``: a tuple
            of k arrays with k rows. Other sets decide.
        column_targets: Whether the labels were given with the shape ``(R, 1)``.
    """

    inputs: Tensor
    labels: Labels
    columns: tuple[str, ...] | None = None
    sources: Sources = ()
    longest: CollatedItem | None = None
    padded: bool = False
    note: str = ""
    dataset: Any = None
    origin: NDArray[np.int64] | None = None
    pad: Callable[[Tensor, torch.Size], Tensor] | None = None
    parts: Mapping[Name, RawSamples] = field(default_factory=dict)
    main: str | None = None
    reducible: bool = False
    ambiguous: bool = False
    column_targets: bool = False

    def __post_init__(self) -> None:
        """Flatten a column of labels."""
        if self.labels.shape[1:] == (1,):
            object.__setattr__(self, "labels", self.labels[:, 0])
            object.__setattr__(self, "column_targets", True)

    def __len__(self) -> int:
        """Return the number of samples R."""
        return len(self.inputs)


def samples_to_tensors(
    place: str, given: Any, dtype: torch.dtype | None, coming: int = 0
) -> RawSamples:
    """Convert user-supplied samples to tensors with the dtypes of the store.

    ``given`` is a pair ``(inputs, labels)`` of tensors, arrays, lists or pandas tables,
    a dict of the two, or a dataset or loader of such pairs or dicts. Floating-point
    inputs and targets are cast to ``dtype`` unless it is None.
    """
    if isinstance(given, TensorBatch):
        return RawSamples(inputs=given.inputs, labels=given.labels)
    if is_dataset(given) or _is_list_of_items(given):
        found = _read_torch_dataset(place, given, coming)
    elif isinstance(given, Mapping):
        found = _read_columns(place, given)
    elif isinstance(given, tuple | list) and len(given) == 2:
        found = _read_inputs_and_labels(place, *given)
    else:
        remedy = "give two arrays, or a PyTorch Dataset, or ((a, b), labels)"
        if is_dataframe_or_series(given):
            remedy = "give (table[features], table[label]), or use PeerData.from_table"
        raise DataError(
            f"{place}: must be a pair (inputs, labels), got "
            f"{_describe_briefly(given)}; {remedy}"
        )
    inputs, labels = found.inputs, found.labels
    if inputs.shape[:1] == (0,) and labels.shape[:1] == (0,):
        return replace(found, parts={})  # ``align_parts`` gives it shapes and types
    if inputs.dtype in _HALVES:
        inputs = inputs.float()
    elif (inputs.ndim == 2 or found.parts) and inputs.dtype in _WHOLE:  # counts, codes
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
    _check_part(place, inputs, labels)
    return replace(found, inputs=inputs, labels=labels)


def align_parts(
    places: Sequence[str], parts: list[RawSamples], trained: int
) -> list[RawSamples]:
    """Give all parts the columns and the padded length of one, and check them.

    The first ``trained`` parts share the training store. The others are test sets,
    which may have a different floating-point type.

    Raises:
        DataError: If they do not fit together, or no peer has a sample.
    """
    leader = next((at for at in range(trained) if len(parts[at])), None)
    if leader is None:
        raise DataError(
            f"{places[0]}: must hold at least one sample if no other peer does, got "
            "none; give some peer data"
        )
    parts = pad_to_longest(places, parts)
    first, aligned = parts[leader], []
    for at, (place, part) in enumerate(zip(places, parts, strict=True)):
        if not len(part):
            part = RawSamples(inputs=first.inputs[:0], labels=first.labels[:0])
        if part.columns != first.columns and part.columns and first.columns:
            if sorted(part.columns) != sorted(first.columns):
                other = sorted(set(part.columns) ^ set(first.columns))
                raise DataError(
                    f"{place}: must have the same columns as {places[leader]}, got "
                    f"others: {validate.safe_repr(other)}; choose the same features"
                )
            order = [part.columns.index(name) for name in first.columns]
            part = replace(part, inputs=part.inputs[:, order], columns=first.columns)
        if at < trained:
            _check_compatible(place, part, places[leader], first)
        aligned.append(part)
    return aligned


def pad_to_longest(places: Sequence[str], parts: list[RawSamples]) -> list[RawSamples]:
    """Pad the parts from loaders that pad to the length of the longest part."""
    widest = max(filter(len, parts), key=lambda part: part.inputs[0].numel())
    longest = next((p for p in parts if p.longest and _same_shape(p, widest)), None)
    shape, found = widest.inputs.shape[1:], []
    for place, part in zip(places, parts, strict=True):
        short = not _same_shape(part, widest) and fits_into(
            part.inputs.shape[1:], shape
        )
        if short and part.longest and longest and longest.longest:
            pad = part.longest.padding_beside(place, longest.longest)
            part = replace(part, inputs=pad(part.inputs, shape), padded=True)
        found.append(part)
    return found


def _same_shape(one: RawSamples, other: RawSamples) -> bool:
    return one.inputs.shape[1:] == other.inputs.shape[1:]


def concat_parts(parts: list[RawSamples], labels: Sequence[Tensor]) -> TensorBatch:
    """Concatenate one or more parts, emptying the list to free each as it is copied."""
    first = parts[0].inputs
    inputs = allocate_uninitialized(
        (sum(map(len, parts)), *first.shape[1:]), first.dtype
    )
    begin = 0
    while parts:
        part = parts.pop(0)
        inputs[begin : begin + len(part)] = part.inputs
        begin += len(part)
    return TensorBatch(inputs, torch.cat(list(labels)))


def is_dataset(given: object) -> bool:
    """Return whether an object is a dataset or loader of any library."""
    if isinstance(given, Dataset | DataLoader):
        return True
    plain = isinstance(given, tuple | list | str | bytes | range | Mapping)
    if plain or hasattr(given, "dtype") or is_dataframe_or_series(given):
        return False
    return hasattr(given, "__getitem__") and (
        hasattr(given, "__len__") or hasattr(given, "features")
    )


def is_dataframe_or_series(given: object) -> bool:
    """Return whether an object is a pandas or polars DataFrame or Series."""
    kind = type(given)
    return kind.__module__.split(".")[0] in ("pandas", "polars") and kind.__name__ in (
        "DataFrame",
        "Series",
    )


def polars_to_pandas(given: Any) -> Any:
    """Convert a polars table to pandas; return anything else unchanged."""
    module = type(given).__module__.split(".")[0]
    return given.to_pandas() if module == "polars" else given


def frame_to_tensor(place: str, frame: Any) -> tuple[Tensor, tuple[str, ...]]:
    """Return a DataFrame as a tensor ``(R, F)``, with its column names.

    The tensor is float32 if every column is, and float64 otherwise.
    """
    from pandas.api import types

    for at, (name, kind) in enumerate(zip(frame.columns, frame.dtypes, strict=True)):
        if not (types.is_numeric_dtype(kind) or types.is_bool_dtype(kind)) or (
            types.is_complex_dtype(kind)
        ):
            held = frame.iloc[:, at].dropna().tolist()
            got = validate.safe_repr(held[0]) if held else f"type {kind}"
            raise DataError(
                f"{place}: column {validate.safe_repr(name)} must hold numbers, got "
                f"{got}; leave it out, or one-hot encode it with pandas.get_dummies"
            )
    narrow = len(frame.dtypes) and all(str(kind) == "float32" for kind in frame.dtypes)
    kind = np.float32 if narrow else np.float64
    array = frame.to_numpy(dtype=kind, na_value=np.nan)
    return _from_numpy(array), tuple(map(str, frame.columns))


def as_labels(place: str, given: Any) -> Labels:
    """Convert numeric labels to a tensor, and string labels to an object array."""
    if isinstance(given, Tensor):
        return given.detach().cpu()
    if is_dataframe_or_series(given):
        given = polars_to_pandas(given)
        if given.ndim == 2 and given.shape[1] > 1:
            numbers = frame_to_tensor(place, given)[0]
            whole = all(kind.kind in "iub" for kind in given.dtypes)
            return numbers.long() if whole and not numbers.isnan().any() else numbers
        given = given.to_numpy()
    if hasattr(given, "toarray"):  # a SciPy sparse matrix
        given = given.toarray()
    mixed = isinstance(given, list | tuple) and any(isinstance(y, str) for y in given)
    array = np.asarray(given, dtype=np.object_ if mixed else None)
    if array.dtype.kind in "OUS" and array.shape[1:] == (1,):
        array = array[:, 0]
    if array.dtype.kind in "OUS" and array.ndim == 1:
        return _convert_object_labels(place, array)
    if array.dtype.kind == "f" and isinstance(given, list | tuple):
        array = array.astype(np.float32)  # as torch does for lists
    return _from_numpy(array)


def _convert_object_labels(place: str, array: NDArray[Any]) -> Labels:
    """Convert an object array of labels, which must be all strings or all numbers."""
    values = [
        value.decode("utf-8", "replace") if isinstance(value, bytes) else value
        for value in array.tolist()
    ]
    for row, value in enumerate(values):
        if value is None or value != value or str(value) in ("<NA>", "NaT"):
            raise DataError(
                f"{place}, sample {row}: label is missing; leave the sample out"
            )
    texts = isinstance(values[0], str) if values else False
    for row, value in enumerate(values):
        number = isinstance(value, int | float | np.number | np.bool_)
        if isinstance(value, str) != texts or not (texts or number):
            raise DataError(
                f"{place}, sample {row}: label must be a "
                f"{'string' if texts else 'number'} like those before, got "
                f"{validate.safe_repr(value)}; use one type for all labels"
            )
    return (
        np.array(values, dtype=np.object_) if texts else _from_numpy(np.array(values))
    )


def _read_columns(place: str, given: Mapping[Any, Any]) -> RawSamples:
    """Read a dict of inputs and labels, such as LEAF's ``{"x": ..., "y": ...}``."""
    if given and all(map(is_dataset, given.values())) and not label_keys(given):
        raise DataError(
            f"{place}: must be one dataset, got the splits "
            f"{validate.safe_repr(list(given))}; choose one"
        )
    keys = ItemKeys.of(place, given)
    x, y = split_item(place, given, keys)
    found = _read_inputs_and_labels(place, x, y)
    if keys and keys.main:
        parts = _stack_parts(place, input_parts(x, given, keys), len(found), keys.main)
        found = replace(found, parts=parts, main=keys.main, reducible=True)
    return replace(found, note=keys.note if keys else "")


def _stack_parts(
    place: str, columns: Mapping[Name, Any], count: int, main: str | None = None
) -> dict[Name, RawSamples]:
    """Convert each input of ``count`` samples to a tensor of its own dtype.

    A companion of the ``main`` input is left out if it is no such array.
    """
    parts = {}
    for name, column in columns.items():
        values = torch.zeros(())
        with suppress(TypeError, ValueError, RuntimeError, IndexError):
            if isinstance(column, list) and count and not torch.is_tensor(column[0]):
                column = np.array(column)  # integers stay integers
            values = _to_tensor(column if _is_array(column) else np.array(column))
        if values.shape[:1] == (count,) and not values.is_complex():
            values = values.float() if values.dtype in _HALVES else values
            parts[name] = RawSamples(inputs=values, labels=torch.zeros(count))
        elif main in (None, name):
            raise DataError(
                f"{place}: input {validate.safe_repr(name)} must be numbers of one "
                f"shape for each of {count} samples, got {_describe_briefly(column)}; "
                "pad sequences to one length, or give a DataLoader whose collate_fn "
                "pads"
            )
    return parts


def _is_array(value: Any) -> bool:
    return isinstance(value, Tensor | np.ndarray | list) or hasattr(value, "toarray")


def _lists_samples(x: Any, count: int) -> bool:
    """Return whether a tuple may have one entry per sample, not one per input."""
    if not isinstance(x, tuple) or len(x) != count:
        return False
    with suppress(TypeError, ValueError, RuntimeError):
        stacked = _to_tensor(x)  # whole numbers are samples only as rows of a table
        return stacked.ndim < 3 or stacked.dtype not in _WHOLE
    return False


def _read_inputs_and_labels(place: str, x: Any, y: Any) -> RawSamples:
    """Read an ``(inputs, labels)`` pair of arrays, lists or tables."""
    several = input_parts(x, None, None)
    if several and np.ndim(y) and not _lists_samples(x, len(y)):
        for part in several.values():
            if is_dataframe_or_series(part) and is_dataframe_or_series(y):
                _reject_permuted_index(place, *map(polars_to_pandas, (part, y)))
        unused = (
            [key for key in x if str(key) not in several] if 0 not in several else []
        )
        return RawSamples(
            inputs=torch.zeros(len(y), 1),
            labels=as_labels(place, y),
            parts=_stack_parts(place, several, len(y)),
            note=f"the model never sees {validate.safe_repr(unused)}" if unused else "",
        )
    if is_dataframe_or_series(x) and is_dataframe_or_series(y):
        _reject_permuted_index(place, polars_to_pandas(x), polars_to_pandas(y))
    columns = None
    try:
        if is_dataframe_or_series(x):
            frame = polars_to_pandas(x)
            frame = frame.to_frame() if frame.ndim == 1 else frame
            inputs, columns = frame_to_tensor(place, frame)
        else:
            inputs = _to_tensor(x)
        labels = as_labels(place, y)
    except DataError:
        raise
    except (TypeError, ValueError, RuntimeError) as error:
        raise DataError(
            f"{place}: inputs and labels must be arrays of numbers, got "
            f"{_describe_briefly(x)} and {_describe_briefly(y)}; "
            f"{validate.strip_control_chars(str(error))[:200]}"
        ) from error
    if several and inputs.shape[:2] == labels.shape[:1] * 2:
        parts = _stack_parts(place, several, len(labels))
        return RawSamples(inputs=inputs, labels=labels, parts=parts, ambiguous=True)
    return RawSamples(inputs=inputs, labels=labels, columns=columns)


def _reject_permuted_index(place: str, x: Any, y: Any) -> None:
    """Reject inputs and labels whose indexes are permutations of each other."""
    one, other = x.index, y.index
    if len(one) == len(other) and not one.equals(other) and one.is_unique:
        same = other.is_unique and len(one.difference(other)) == 0
        if same:
            raise DataError(
                f"{place}: rows of inputs and labels must be in one order, got the "
                f"index {validate.safe_repr(one[:3].tolist())}... and "
                f"{validate.safe_repr(other[:3].tolist())}...; give labels.loc[inputs."
                "index], or drop the index with reset_index(drop=True)"
            )


def _to_tensor(array: Any) -> Tensor:
    """Convert an array to a tensor, copying only if memory cannot be shared."""
    if isinstance(array, Tensor):
        return array.detach().cpu()
    if hasattr(array, "toarray"):  # a SciPy sparse matrix
        _check_free_memory("inputs", array.shape[0], 8 * math.prod(array.shape))
        array = array.toarray()
    if np.ma.is_masked(array):
        array = np.ma.filled(np.ma.asarray(array, np.float64), np.nan)
    if isinstance(array, np.ndarray):
        return _from_numpy(array)
    if isinstance(array, list | tuple) and any(isinstance(x, Tensor) for x in array):
        return torch.stack([torch.as_tensor(x) for x in array]).detach().cpu()
    if isinstance(array, list | tuple) and any(
        isinstance(x, np.ndarray) for x in array
    ):
        return _from_numpy(np.stack([np.asarray(x) for x in array]))
    tensor = torch.as_tensor(array)
    whole = not tensor.is_floating_point() and not tensor.is_complex()
    return tensor.to(torch.get_default_dtype()) if whole else tensor


def _from_numpy(array: NDArray[Any]) -> Tensor:
    """Convert a NumPy array to a tensor, sharing memory where possible."""
    if array.dtype.byteorder == ">":
        array = array.astype(array.dtype.newbyteorder("="))
    if array.dtype.kind == "u" and array.dtype != np.uint8:
        array = array.astype(np.int64)
    return torch.as_tensor(np.require(array, requirements=["C", "W"])).detach().cpu()


def _check_part(place: str, inputs: Tensor, labels: Labels) -> None:
    """Check shapes and types of one part."""
    stand_in = labels
    if isinstance(labels, np.ndarray):
        stand_in = torch.zeros(labels.shape, dtype=torch.int64)
    assert isinstance(stand_in, Tensor)
    try:
        TensorBatch(inputs, stand_in)
    except DataError as error:
        raise DataError(f"{place}: {error}") from None


def _check_compatible(
    place: str, part: RawSamples, leader: str, first: RawSamples
) -> None:
    """Reject a part whose dtypes or input shape differ from the first part's."""
    texts = isinstance(part.labels, np.ndarray), isinstance(first.labels, np.ndarray)
    kinds: tuple[tuple[str, object, object, str], ...] = (
        ("inputs", part.inputs.dtype, first.inputs.dtype, "pass dtype=torch.float32"),
        ("labels", part.labels.dtype, first.labels.dtype, "convert them"),
        (
            "inputs",
            tuple(part.inputs.shape[1:]),
            tuple(first.inputs.shape[1:]),
            "all peers share one model, so resize the inputs or pad them",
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


def _is_list_of_items(given: Any) -> bool:
    """Return whether an object is a list of dicts or of ``(input, label)`` pairs."""
    if not isinstance(given, list):
        return False
    if all(isinstance(item, Mapping) for item in given):
        return True
    if not all(isinstance(item, tuple) and len(item) == 2 for item in given):
        return False
    # Two pairs may also be the inputs and the labels of two samples.
    return len(given) != 2 or all(
        isinstance(x, Mapping)
        or (isinstance(x, tuple) and any(getattr(part, "ndim", 0) for part in x))
        or (
            not isinstance(x, list | tuple | int | float)
            and (np.ndim(y) == 0 or np.shape(x) != np.shape(y))
        )
        for x, y in given
    )


def _describe_briefly(value: object) -> str:
    """Describe a value briefly, using the shape of an array instead of its content."""
    shape = getattr(value, "shape", None)
    if is_dataframe_or_series(value) or isinstance(shape, tuple):
        return f"a {type(value).__name__} of shape {validate.safe_repr(shape)}"
    return validate.safe_repr(value)


def _check_free_memory(place: str, rows: int, nbytes: int) -> None:
    """Raise before reading samples that would not fit into memory."""
    try:
        import psutil
    except ImportError:  # a platform that it does not support
        return
    room = int(psutil.virtual_memory().available)
    if nbytes > _SHARE * room:
        raise ResourceError(
            f"{place}: {rows} samples need {nbytes / 1e9:.3g} GB of {room / 1e9:.3g} "
            "GB available; omit ToTensor (uint8 images need a quarter), make them "
            "smaller, or use a Subset"
        )


def _read_torch_dataset(place: str, given: Any, coming: int = 0) -> RawSamples:
    """Read all samples of a dataset or loader, in the order of the dataset.

    Inputs are tensors, arrays, Pillow images or numbers. Pillow images become
    channels-first uint8.
    """
    collate: Callable[[list[Any]], Any] | None = None
    if isinstance(given, torch_data.DataLoader):
        rows = loader_indices(place, given)
        usual = (torch_data.default_collate, torch_data.default_convert)
        collate = None if given.collate_fn in usual else given.collate_fn
        given = (
            given.dataset if rows is None else torch_data.Subset(given.dataset, rows)
        )
    elif count := samples_of_custom_loader(place, given):
        whole = torch_data.Subset(given, range(count))
        return _read_selection(place, whole, None, coming)
    base, index = _unwrap_subsets(given)
    samples = _read_selection(place, given, collate, coming)
    origin = None if index is None else index.numpy() % max(1, len(base))
    return replace(samples, dataset=base, origin=origin)


def _read_selection(
    place: str, given: Any, collate: Callable[[list[Any]], Any] | None, coming: int
) -> RawSamples:
    """Read a dataset or a subset of it, with a loader's custom collate function."""
    base, index = _unwrap_subsets(given)
    if type(base) is torch_data.TensorDataset and collate is None:
        inputs, labels = split_item(place, base.tensors, None)
        if index is not None:
            inputs, labels = inputs[index], labels[index]
        return RawSamples(inputs=inputs.detach().cpu(), labels=as_labels(place, labels))
    if isinstance(base, torch_data.IterableDataset) or not hasattr(base, "__len__"):
        raise DataError(
            f"{place}: dataset must have a length and support indexing, got "
            f"{type(base).__name__}; read it first: give list(dataset)"
        )
    if not len(given):
        return RawSamples(inputs=torch.zeros(0), labels=torch.zeros(0))
    if collate is not None:
        return _read_with_collate(place, given, collate)
    together = read_images_in_bulk(
        base,
        index,
        lambda row: input_to_array(split_item(place, given[row], None)[0]),
        lambda rows, size: _check_free_memory(
            place, rows + coming, size // rows * (rows + coming)
        ),
    )
    if together is None:
        found = _read_items(place, given, coming)
    else:
        found = RawSamples(inputs=together[0], labels=together[1])
    return replace(found, sources=label_sources(given, found.labels))


def _unwrap_subsets(given: Any) -> tuple[Any, Tensor | None]:
    """Unwrap nested subsets into the base dataset and the selected indices."""
    index: NDArray[np.int64] | None = None
    while type(given) is torch_data.Subset:
        taken = np.asarray(given.indices, dtype=np.int64).reshape(-1)
        index = taken if index is None else taken[index]
        given = given.dataset
    return given, None if index is None else torch.from_numpy(index)


def _read_items(place: str, given: Any, coming: int) -> RawSamples:
    """Read all inputs into one array shaped by the first."""
    count, item = len(given), given[0]
    keys = ItemKeys.of(place, item, _unwrap_subsets(given)[0])
    value, label = split_item(f"{place}, sample 0", item, keys)
    note = keys.note if keys else ""
    main = keys.main if keys else None
    several = input_parts(value, item, keys)
    if several and not main:
        return replace(
            _read_items_with_parts(place, given, item, keys, coming), note=note
        )
    first = _convert_first_input(place, _input_of(f"{place}, sample 0", value))
    parts = {name: [np.array(input_to_array(part))] for name, part in several.items()}
    _check_free_memory(place, count + coming, (count + coming) * first.nbytes)
    inputs = np.empty((count, *first.shape), first.dtype)
    inputs[0] = first
    labels = [label]
    for row in range(1, count):
        sample = f"{place}, sample {row}"
        value, label = split_item(sample, item := given[row], keys)
        array = _input_of(sample, value)
        for name, part in input_parts(value, item, keys).items() if main else ():
            parts[name].append(np.array(input_to_array(part)))
        if array.shape != first.shape and array.size * first.size != 1:
            raise DataError(
                f"{sample}: input must have the shape {first.shape} of sample 0, got "
                f"{array.shape}; give images one size and mode, e.g. with "
                "transforms.Resize, and sequences a DataLoader whose collate_fn pads"
            )
        inputs[row] = array
        labels.append(label)
    _warn_if_random_transform(
        place, inputs, lambda row: split_item(place, given[row], keys)[0]
    )
    return RawSamples(
        inputs=torch.from_numpy(inputs),
        labels=_stack_labels(place, labels),
        columns=keys.columns if keys else None,
        note=note,
        parts=_stack_parts(place, parts, count, main),
        main=main,
        reducible=True,
    )


def _read_items_with_parts(
    place: str, given: Any, first: Any, keys: ItemKeys | None, coming: int
) -> RawSamples:
    """Read items whose input is a tuple or a dict; ``first`` is item 0."""

    def read(row: int, item: Any) -> tuple[dict[Name, NDArray[Any]], Any]:
        sample = f"{place}, sample {row}"
        value, label = split_item(sample, item, keys)
        parts = input_parts(value, item, keys).items()
        return {name: _input_of(sample, part).copy() for name, part in parts}, label

    count, items = len(given), [read(0, first)]
    arrays = items[0][0]
    size = 8 * sum(array.size for array in arrays.values())  # as parts, and joined
    _check_free_memory(place, count + coming, (count + coming) * size)
    items += [read(row, given[row]) for row in range(1, count)]
    columns = {
        name: [parts[name] for parts, _ in items if name in parts]
        for name in dict.fromkeys(name for parts, _ in items for name in parts)
    }
    parts = _stack_parts(place, columns, count)
    _warn_if_random_transform(
        place,
        [_flattened(parts) for parts, _ in items],
        lambda row: _flattened(read(row, given[row])[0]),
    )
    # Integers of one shape, such as ids and their mask, are no channels of one input.
    stacked = len({array.shape for array in arrays.values()}) == 1
    codes = all(
        part.inputs.dtype in _WHOLE and part.inputs.ndim > 1 for part in parts.values()
    )
    return RawSamples(
        inputs=torch.zeros(count, 1),
        labels=_stack_labels(place, [label for _, label in items]),
        parts=parts,
        reducible=0 in parts and not (stacked and codes),
    )


def _flattened(parts: Mapping[Name, NDArray[Any]]) -> NDArray[Any]:
    return np.concatenate([part.ravel() for part in parts.values()])


def _input_of(sample: str, value: Any) -> NDArray[Any]:
    """Convert one input to an array."""
    try:
        return input_to_array(value)
    except (TypeError, ValueError, RuntimeError) as error:
        raise DataError(
            f"{sample}: input must be an array of numbers, got "
            f"{_describe_briefly(value)}; add a transform that makes a tensor, or a "
            "tuple or dict of tensors"
        ) from error


def _convert_first_input(place: str, array: NDArray[Any]) -> NDArray[Any]:
    """Convert the first input, which sets the shape and dtype for all."""
    if array.dtype.kind not in "fiub":
        raise DataError(
            f"{place}, sample 0: input must be numbers or an image, got "
            f"{validate.safe_repr(array.tolist())}; add a transform that makes a "
            "tensor, or read texts with PeerData.from_table(..., text=...)"
        )
    if array.ndim < 2 and array.dtype.kind != "f":  # features, not pixels
        array = array.astype(np.float32)
    return np.atleast_1d(array)


def _stack_labels(place: str, labels: list[Any]) -> Labels:
    """Stack the labels of single items."""
    try:
        if isinstance(labels[0], Tensor):
            return as_labels(place, torch.stack(list(map(torch.as_tensor, labels))))
        arrays = isinstance(labels[0], np.ndarray | np.generic)
        numbers = arrays and labels[0].dtype.kind in "fiub"
        return as_labels(place, np.stack(labels) if numbers else labels)
    except DataError:
        raise
    except (TypeError, ValueError, RuntimeError) as error:
        raise DataError(
            f"{place}: labels must all have one shape, got "
            f"{validate.safe_repr(labels[:3])}...; give several labels of a sample as "
            "a vector with 0 or 1 for every possible label"
        ) from error


def _read_with_collate(
    place: str, given: Any, collate: Callable[[list[Any]], Any]
) -> RawSamples:
    """Read all samples through a loader's custom collate function."""
    keys: list[ItemKeys | None] = []

    def collated(items: list[Any]) -> tuple[dict[Name | None, Tensor], list[Any]]:
        """Return a batch's labels and its inputs; a single one has the key None."""
        batch = collate(items)
        if not keys:
            keys.append(ItemKeys.of(place, batch))
        x, y = split_item(place, batch, keys[0])
        if isinstance(x, list) and all(np.shape(a)[:1] == (len(items),) for a in x[:1]):
            x = tuple(x) if all(map(torch.is_tensor, x)) else x  # as default_collate's
        several: list[tuple[Any, Any]] = [*input_parts(x, batch, keys[0]).items()]
        main, inputs = keys[0] and keys[0].main, dict[Name | None, Tensor]()
        for name, part in several or [(None, x)]:
            values = torch.zeros(())
            with suppress(TypeError, ValueError, RuntimeError):
                values = torch.as_tensor(part).detach().cpu()
            if values.shape[:1] == (len(items),):
                inputs[name] = values.float() if values.dtype in _HALVES else values
            elif main in (None, name):
                raise DataError(
                    f"{place}: the loader's collate_fn must give tensors with a row "
                    f"per item, got {_describe_briefly(part)} for {len(items)}; pad "
                    "with batch_first=True"
                )
        y = y.tolist() if hasattr(y, "tolist") else y
        return inputs, list(y) if isinstance(y, list | tuple) else [y]

    def column(name: Name | None) -> RawSamples:
        """Return one input of all samples, padded to the longest."""
        inputs = [batch[name] for batch in batches]

        def probe(at: int) -> CollatedItem:
            row = sum(map(len, inputs[:at]))
            return CollatedItem(lambda items: collated(items)[0][name], given[row])

        widest = int(np.argmax([part[0].numel() for part in inputs]))
        longest, shape, pad = probe(widest), inputs[widest].shape[1:], None
        short = [at for at, part in enumerate(inputs) if part.shape[1:] != shape]
        if short:
            if not all(fits_into(part.shape[1:], shape) for part in inputs):
                raise DataError(
                    f"{place}: inputs must fit into the shape {tuple(shape)} of the "
                    "largest, got others; make all the same size"
                )
            _check_free_memory(place, len(given), 8 * len(given) * shape.numel())
            pad = probe(short[0]).padding_beside(place, longest)
            inputs = [pad(part, shape) for part in inputs]
        return RawSamples(
            inputs=torch.cat(inputs),
            labels=found,
            longest=longest,
            padded=bool(short),
            pad=pad,
        )

    batches: list[dict[Name | None, Tensor]] = []
    labels: list[Any] = []
    plain: list[Any] = []
    for begin in range(0, len(given), _CHUNK):
        items = [given[row] for row in range(begin, min(begin + _CHUNK, len(given)))]
        plain += map(_plain_label, items)
        # Sequences are collated one by one, since padding often sorts a batch.
        ragged = len({_item_shapes(item) for item in items}) > 1
        for x, y in map(collated, [[item] for item in items] if ragged else [items]):
            batches.append(x)
            labels += y
    found, main = _stack_labels(place, labels), keys[0].main if keys[0] else None
    names = [name for name in batches[0] if all(name in batch for batch in batches)]
    if main is None and any(len(batch) != len(names) for batch in batches):
        raise DataError(
            f"{place}: the loader's collate_fn must give the same inputs for every "
            "batch, got different ones; return a tensor, or a tuple or dict of tensors"
        )
    parts = {name: column(name) for name in names if name is not None}
    if not parts:
        samples = column(None)
    elif main is None:
        samples = RawSamples(inputs=torch.zeros(len(given), 1), labels=found)
    else:
        samples = parts[main]
    return replace(
        samples,
        sources=label_sources(given, samples.labels, nested=True)
        if plain == labels
        else (),
        note=keys[0].note if keys[0] else "",
        parts=parts,
        main=main,
        reducible=main is not None,
    )


def _item_shapes(item: Any) -> object:
    """Return the shapes or lengths of an item's entries."""
    entries = item.values() if isinstance(item, Mapping) else item
    if not isinstance(item, Mapping | tuple | list):
        entries = [item]
    return tuple(map(_entry_shape, entries))


def _entry_shape(entry: Any) -> object:
    if isinstance(entry, Mapping | tuple):
        return _item_shapes(entry)
    return (
        len(entry) if isinstance(entry, list | str) else getattr(entry, "shape", None)
    )


def _plain_label(item: Any) -> int | None:
    """Return an item's class before it is collated, if it has an evident one."""
    if isinstance(item, Mapping):
        item = [item[key] for key in label_keys(item)]
    label = item[-1] if isinstance(item, tuple | list) and item else None
    label = label.tolist() if isinstance(label, Tensor | np.generic) else label
    return label if isinstance(label, int) else None


def _warn_if_random_transform(
    place: str, kept: NDArray[Any] | list[NDArray[Any]], read: Callable[[int], Any]
) -> None:
    """Warn if reading a few inputs again reveals a random transform."""
    for row in np.unique(np.linspace(0, len(kept) - 1, _PROBES, dtype=int)).tolist():
        again = input_to_array(read(row))
        if again.astype(kept[row].dtype).tobytes() != kept[row].tobytes():
            _LOG.warning(
                "%s: items differ between reads (random transforms); each sample is "
                "fixed as first read, and another run gets different samples unless "
                "torch is seeded first",
                place,
            )
            return
