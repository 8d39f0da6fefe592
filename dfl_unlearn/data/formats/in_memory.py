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
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, cast

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray
from torch import Tensor
from torch.utils import data as torch_data
from torch.utils.data import DataLoader, Dataset

from dfl_unlearn._core import validate
from dfl_unlearn._core.arrays import allocate_uninitialized
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.formats.torchvision_bulk import read_images_in_bulk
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
_LOG = logging.getLogger(__name__)

_PROBES = 8  # samples read twice, to detect random transforms
_CHUNK = 256  # items per call of a custom collate function

_LABELS = ("label", "labels", "target", "targets", "y")  # label keys of dict items

Item = tuple[Any, Any]


@dataclass(frozen=True, kw_only=True, eq=False)
class RawSamples:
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


def samples_to_tensors(
    place: str, given: Any, dtype: torch.dtype | None, coming: int = 0
) -> RawSamples:
    """Convert user-supplied samples to tensors with the dtypes of the store.

    ``given`` is a pair ``(inputs, labels)`` of tensors, arrays, lists or pandas tables,
    or a PyTorch dataset or loader of such pairs. Floating-point inputs and targets are
    cast to ``dtype`` unless it is None.
    """
    if isinstance(given, TensorBatch):
        return RawSamples(inputs=given.inputs, labels=given.labels)
    if isinstance(given, Dataset | DataLoader) or _is_list_of_pairs(given):
        found = _read_torch_dataset(place, given, coming)
    elif isinstance(given, tuple | list) and len(given) == 2:
        found = _read_inputs_and_labels(place, *given)
    else:
        remedy = "give two arrays, or a PyTorch Dataset"
        if is_dataframe_or_series(given):
            remedy = "give (table[features], table[label]), or use PeerData.from_table"
        raise DataError(
            f"{place}: must be a pair (inputs, labels), got "
            f"{_describe_briefly(given)}; {remedy}"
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
    _check_part(place, inputs, labels)
    return replace(found, inputs=inputs, labels=labels)


def align_column_order(
    places: Sequence[str], parts: list[RawSamples], trained: int
) -> list[RawSamples]:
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
                    f"{validate.safe_repr(other)}; choose the same features"
                )
            order = [part.columns.index(name) for name in first.columns]
            part = replace(part, inputs=part.inputs[:, order], columns=first.columns)
        if at < trained:
            _check_compatible(place, part, places[0], first)
        aligned.append(part)
    return aligned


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
    """Convert numeric labels to a tensor, and string labels to an object array.

    A column of shape ``(R, 1)`` is flattened to ``(R,)``.
    """
    if isinstance(given, Tensor):
        return _squeeze_column(given.detach().cpu())
    if is_dataframe_or_series(given):
        given = polars_to_pandas(given).to_numpy()
    mixed = isinstance(given, list | tuple) and any(isinstance(y, str) for y in given)
    array = np.asarray(given, dtype=np.object_ if mixed else None)
    if array.ndim == 2 and array.shape[1] == 1:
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


def _read_inputs_and_labels(place: str, x: Any, y: Any) -> RawSamples:
    """Read an ``(inputs, labels)`` pair of arrays, lists or tables."""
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


def _squeeze_column(labels: Tensor) -> Tensor:
    return labels[:, 0] if labels.ndim == 2 and labels.shape[1] == 1 else labels


def _check_part(place: str, inputs: Tensor, labels: Labels) -> None:
    """Check shapes and types of one part."""
    stand_in = labels
    if isinstance(labels, np.ndarray):
        stand_in = torch.zeros(labels.shape, dtype=torch.int64)
    assert isinstance(stand_in, Tensor)
    rows, classes = len(inputs) if inputs.ndim else 0, stand_in.ndim == 2
    if classes and len(stand_in) == rows and stand_in.shape[1] > 1:
        raise DataError(
            f"{place}: labels: must be one number per sample, shape ({rows},), got "
            f"{tuple(stand_in.shape)}; for one-hot labels give labels.argmax(1)"
        )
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


def _is_list_of_pairs(given: Any) -> bool:
    """Return whether an object is a list of ``(input, label)`` pairs."""
    return isinstance(given, list) and all(
        isinstance(item, tuple)
        and len(item) == 2
        and not isinstance(item[0], list | tuple | int | float)
        and np.ndim(item[1]) == 0
        for item in given
    )


def _describe_briefly(value: object) -> str:
    """Describe a value briefly, using the shape of an array instead of its content."""
    shape = getattr(value, "shape", None)
    if is_dataframe_or_series(value) or isinstance(shape, tuple):
        return f"a {type(value).__name__} of shape {validate.safe_repr(shape)}"
    return validate.safe_repr(value)


def _check_free_memory(place: str, rows: int, nbytes: int) -> None:
    """Raise before reading samples that would not fit into memory."""
    import psutil

    room = int(psutil.virtual_memory().available)
    if nbytes > _SHARE * room:
        raise ResourceError(
            f"{place}: {rows} samples need {nbytes / 1e9:.3g} GB of {room / 1e9:.3g} "
            "GB available; omit ToTensor (uint8 images need a quarter), make them "
            "smaller, or use a Subset"
        )


def _read_torch_dataset(place: str, given: Any, coming: int = 0) -> RawSamples:
    """Read all samples of a dataset or loader, in the order of the dataset.

    Items are ``(input, label)`` pairs whose inputs are tensors, arrays, Pillow images
    or numbers. Pillow images become channels-first uint8.
    """
    collate: Callable[[list[Any]], Any] | None = None
    if isinstance(given, torch_data.DataLoader):
        rows = _loader_indices(place, given)
        usual = (torch_data.default_collate, torch_data.default_convert)
        collate = None if given.collate_fn in usual else given.collate_fn
        given = (
            given.dataset if rows is None else torch_data.Subset(given.dataset, rows)
        )
    base, index = _unwrap_subsets(given)
    names = _class_names(base)
    if type(base) is torch_data.TensorDataset and collate is None:
        inputs, labels = _split_input_and_label(place, base.tensors)
        if index is not None:
            inputs, labels = inputs[index], labels[index]
        return RawSamples(
            inputs=inputs.detach().cpu(), labels=as_labels(place, labels), classes=None
        )
    if isinstance(base, torch_data.IterableDataset) or not hasattr(base, "__len__"):
        raise DataError(
            f"{place}: dataset must have a length and support indexing, got "
            f"{type(base).__name__}; read it first: give list(zip(*dataset)), or a "
            "TensorDataset"
        )
    count = len(given)
    if not count:
        raise DataError(f"{place}: must hold at least one sample, got an empty dataset")
    if collate is not None:
        return _read_with_collate(place, given, collate)
    if type(given) is torch_data.Subset or given is base:
        together = read_images_in_bulk(
            base,
            index,
            lambda row: _to_array(_split_input_and_label(place, given[row])[0]),
            lambda rows, size: _check_free_memory(
                place, rows + coming, size // rows * (rows + coming)
            ),
        )
        if together is not None:
            return RawSamples(inputs=together[0], labels=together[1], classes=names)
    inputs, labels = _read_items(place, given, count, coming)
    _warn_if_random_transform(place, given, inputs)
    return RawSamples(inputs=inputs, labels=as_labels(place, labels), classes=names)


def _unwrap_subsets(given: Any) -> tuple[Any, Tensor | None]:
    """Unwrap nested subsets into the base dataset and the selected indices."""
    index: NDArray[np.int64] | None = None
    while type(given) is torch_data.Subset:
        taken = np.asarray(given.indices, dtype=np.int64).reshape(-1)
        index = taken if index is None else taken[index]
        given = given.dataset
    return given, None if index is None else torch.from_numpy(index)


def _loader_indices(
    place: str, loader: "torch_data.DataLoader[Any]"
) -> list[int] | None:
    """Return the ascending indices that a loader yields, or None for all."""
    sampler = loader.sampler
    if loader.batch_sampler is not None:
        sampler = getattr(loader.batch_sampler, "sampler", loader.batch_sampler)
    if isinstance(sampler, torch_data.SubsetRandomSampler):
        return sorted(int(row) for row in sampler.indices)
    whole = isinstance(sampler, torch_data.SequentialSampler) or (
        isinstance(sampler, torch_data.RandomSampler)
        and not sampler.replacement
        and sampler.num_samples == len(cast(Any, loader.dataset))
    )
    endless = isinstance(loader.dataset, torch_data.IterableDataset)
    if not whole and not endless:
        raise DataError(
            f"{place}: loader must yield every sample once, got the sampler "
            f"{type(sampler).__name__}; give the dataset, or a Subset of it"
        )
    return None


def _class_names(base: Any) -> tuple[str, ...] | None:
    """Return the class names of a torchvision dataset, or None."""
    names = getattr(base, "classes", None)
    if getattr(base, "target_transform", None) is not None:
        return None
    if not isinstance(names, list | tuple) or len(set(map(str, names))) < 2:
        return None
    texts = all(isinstance(name, str) for name in names)
    return tuple(names) if texts and len(set(names)) == len(names) else None


def _split_input_and_label(place: str, item: Any) -> Item:
    """Split an item into its input and label."""
    if isinstance(item, tuple | list) and len(item) == 2:
        return item[0], item[1]
    if isinstance(item, dict) and len(item) == 2:
        named = [key for key in item if str(key).lower() in _LABELS]
        if len(named) == 1:
            (other,) = (key for key in item if key != named[0])
            return item[other], item[named[0]]
    got = (
        f"{len(item)} parts" if isinstance(item, tuple | list) else type(item).__name__
    )
    if isinstance(item, dict):
        got = f"a dict with {validate.safe_repr(list(item))}"
    raise DataError(
        f"{place}: items must be pairs (input, label), got {got}; wrap the dataset in "
        "one that returns such pairs (combine several inputs with joined, for "
        "SeveralInputs: see dfl_unlearn.models.multi_input)"
    )


def _to_array(value: Any) -> NDArray[Any]:
    """Convert one input to an array; Pillow images become channels-first."""
    if isinstance(value, Tensor):
        return value.detach().cpu().numpy()
    array = np.asarray(value)
    if hasattr(value, "getbands") and array.ndim == 3:
        array = array.transpose(2, 0, 1)
    return array


def _read_items(
    place: str, given: Any, count: int, coming: int
) -> tuple[Tensor, Tensor | list[Any]]:
    """Read all inputs into one array shaped by the first; also return the labels."""
    value, label = _split_input_and_label(f"{place}, sample 0", given[0])
    first = _convert_first_input(place, _to_array(value))
    _check_free_memory(place, count + coming, (count + coming) * first.nbytes)
    inputs = np.empty((count, *first.shape), first.dtype)
    inputs[0] = first
    labels = [label]
    for row in range(1, count):
        value, label = _split_input_and_label(f"{place}, sample {row}", given[row])
        array = _to_array(value)
        if array.shape != first.shape and array.size * first.size != 1:
            raise DataError(
                f"{place}, sample {row}: input must have the shape {first.shape} of "
                f"sample 0, got {array.shape}; make all the same size, e.g. with "
                "transforms.Resize"
            )
        inputs[row] = array
        labels.append(label)
    return torch.from_numpy(inputs), _stack_labels(labels)


def _convert_first_input(place: str, array: NDArray[Any]) -> NDArray[Any]:
    """Convert the first input, which sets the shape and dtype for all."""
    if array.dtype.kind not in "fiub":
        raise DataError(
            f"{place}, sample 0: input must be numbers or an image, got "
            f"{validate.safe_repr(array.tolist())}; add a transform that makes a tensor"
        )
    if array.ndim < 2 and array.dtype.kind != "f":  # features, not pixels
        array = array.astype(np.float32)
    return np.atleast_1d(array)


def _stack_labels(labels: list[Any]) -> Tensor | list[Any]:
    """Stack labels into one tensor if they are tensors or NumPy numbers."""
    if isinstance(labels[0], Tensor):
        return torch.stack([torch.as_tensor(label) for label in labels])
    if isinstance(labels[0], np.ndarray | np.generic):
        return torch.as_tensor(np.stack(labels)) if _is_numeric(labels[0]) else labels
    return labels


def _is_numeric(value: NDArray[Any] | np.generic) -> bool:
    return value.dtype.kind in "fiub"


def _read_with_collate(
    place: str, given: Any, collate: Callable[[list[Any]], Any]
) -> RawSamples:
    """Read all samples through a loader's custom collate function."""
    inputs: list[Tensor] = []
    labels: list[Any] = []
    for batch in _iter_chunks(given):
        x, y = _split_input_and_label(place, collate(batch))
        inputs.append(torch.as_tensor(x).detach().cpu())
        labels.extend(y.tolist() if hasattr(y, "tolist") else y)
    shapes = {tuple(part.shape[1:]) for part in inputs}
    if len(shapes) > 1 or sum(map(len, inputs)) != len(given):
        raise DataError(
            f"{place}: the loader's collate_fn must give one row per item and one "
            f"shape, got {validate.safe_repr(sorted(shapes))}; pad all rows to one "
            "length"
        )
    return RawSamples(inputs=torch.cat(inputs), labels=as_labels(place, labels))


def _iter_chunks(given: Any) -> Iterator[list[Any]]:
    for begin in range(0, len(given), _CHUNK):
        yield [given[row] for row in range(begin, min(begin + _CHUNK, len(given)))]


def _warn_if_random_transform(place: str, given: Any, inputs: Tensor) -> None:
    """Warn if reading a few samples again reveals a random transform."""
    kept = inputs.numpy()
    for row in np.unique(np.linspace(0, len(kept) - 1, _PROBES, dtype=int)).tolist():
        again = _to_array(_split_input_and_label(place, given[row])[0]).reshape(
            inputs.shape[1:]
        )
        if not np.array_equal(again.astype(kept.dtype), kept[row]):
            _LOG.warning(
                "%s: items differ between reads (random transforms); each sample is "
                "fixed as first read, and another run gets different samples unless "
                "torch is seeded first",
                place,
            )
            return
