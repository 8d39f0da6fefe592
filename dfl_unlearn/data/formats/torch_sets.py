"""Reading of PyTorch datasets, subsets and data loaders into tensors.

Each item is read once, so a random transform is fixed at its first outcome. A few items
are read again, and a warning is logged if they differ. A loader is read in the order of
its dataset, ignoring shuffling, and only for the samples it would yield.
"""

import logging
from collections.abc import Callable, Iterator
from typing import Any, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils import data as torch_data

from dfl_unlearn._base import validate
from dfl_unlearn.data.formats.own import Read, as_labels, check_room
from dfl_unlearn.data.formats.pictures import read_pictures
from dfl_unlearn.errors import DataError

_LOG = logging.getLogger(__name__)

_PROBES = 8  # samples read twice, to detect random transforms
_CHUNK = 256  # items per call of a custom collate function

_LABELS = ("label", "labels", "target", "targets", "y")  # label keys of dict items

Item = tuple[Any, Any]


def read_set(place: str, given: Any, coming: int = 0) -> Read:
    """Read all samples of a dataset or loader, in the order of the dataset.

    Items are ``(input, label)`` pairs whose inputs are tensors, arrays, Pillow images
    or numbers. Pillow images become channels-first uint8.
    """
    collate: Callable[[list[Any]], Any] | None = None
    if isinstance(given, torch_data.DataLoader):
        rows = _chosen(place, given)
        usual = (torch_data.default_collate, torch_data.default_convert)
        collate = None if given.collate_fn in usual else given.collate_fn
        given = (
            given.dataset if rows is None else torch_data.Subset(given.dataset, rows)
        )
    base, index = _unwrapped(given)
    names = _class_names(base)
    if type(base) is torch_data.TensorDataset and collate is None:
        inputs, labels = _two(place, base.tensors)
        if index is not None:
            inputs, labels = inputs[index], labels[index]
        return Read(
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
        raise DataError(f"{place}: must hold at least one record, got an empty dataset")
    if collate is not None:
        return _collated(place, given, collate)
    if type(given) is torch_data.Subset or given is base:
        together = read_pictures(
            base,
            index,
            lambda row: _array(_two(place, given[row])[0]),
            lambda rows, size: check_room(
                place, rows + coming, size // rows * (rows + coming)
            ),
        )
        if together is not None:
            return Read(inputs=together[0], labels=together[1], classes=names)
    inputs, labels = _items(place, given, count, coming)
    _say_random(place, given, inputs)
    return Read(inputs=inputs, labels=as_labels(place, labels), classes=names)


def _unwrapped(given: Any) -> tuple[Any, Tensor | None]:
    """Unwrap nested subsets into the base dataset and the selected indices."""
    index: NDArray[np.int64] | None = None
    while type(given) is torch_data.Subset:
        taken = np.asarray(given.indices, dtype=np.int64).reshape(-1)
        index = taken if index is None else taken[index]
        given = given.dataset
    return given, None if index is None else torch.from_numpy(index)


def _chosen(place: str, loader: "torch_data.DataLoader[Any]") -> list[int] | None:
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


def _two(place: str, item: Any) -> Item:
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
        got = f"a dict with {validate.show(list(item))}"
    raise DataError(
        f"{place}: items must be pairs (input, label), got {got}; wrap the dataset in "
        "one that returns such pairs (combine several inputs with joined, for "
        "SeveralInputs: see dfl_unlearn.models.several)"
    )


def _array(value: Any) -> NDArray[Any]:
    """Convert one input to an array; Pillow images become channels-first."""
    if isinstance(value, Tensor):
        return value.detach().cpu().numpy()
    array = np.asarray(value)
    if hasattr(value, "getbands") and array.ndim == 3:
        array = array.transpose(2, 0, 1)
    return array


def _items(
    place: str, given: Any, count: int, coming: int
) -> tuple[Tensor, Tensor | list[Any]]:
    """Read all inputs into one array shaped by the first; also return the labels."""
    value, label = _two(f"{place}, record 0", given[0])
    first = _first(place, _array(value))
    check_room(place, count + coming, (count + coming) * first.nbytes)
    inputs = np.empty((count, *first.shape), first.dtype)
    inputs[0] = first
    labels = [label]
    for row in range(1, count):
        value, label = _two(f"{place}, record {row}", given[row])
        array = _array(value)
        if array.shape != first.shape and array.size * first.size != 1:
            raise DataError(
                f"{place}, record {row}: input must have the shape {first.shape} of "
                f"record 0, got {array.shape}; make all the same size, e.g. with "
                "transforms.Resize"
            )
        inputs[row] = array
        labels.append(label)
    return torch.from_numpy(inputs), _stacked(labels)


def _first(place: str, array: NDArray[Any]) -> NDArray[Any]:
    """Convert the first input, which sets the shape and dtype for all."""
    if array.dtype.kind not in "fiub":
        raise DataError(
            f"{place}, record 0: input must be numbers or an image, got "
            f"{validate.show(array.tolist())}; add a transform that makes a tensor"
        )
    if array.ndim < 2 and array.dtype.kind != "f":  # features, not pixels
        array = array.astype(np.float32)
    return np.atleast_1d(array)


def _stacked(labels: list[Any]) -> Tensor | list[Any]:
    """Stack labels into one tensor if they are tensors or NumPy numbers."""
    if isinstance(labels[0], Tensor):
        return torch.stack([torch.as_tensor(label) for label in labels])
    if isinstance(labels[0], np.ndarray | np.generic):
        return torch.as_tensor(np.stack(labels)) if _numeric(labels[0]) else labels
    return labels


def _numeric(value: NDArray[Any] | np.generic) -> bool:
    return value.dtype.kind in "fiub"


def _collated(place: str, given: Any, collate: Callable[[list[Any]], Any]) -> Read:
    """Read all samples through a loader's custom collate function."""
    inputs: list[Tensor] = []
    labels: list[Any] = []
    for batch in _batches(given):
        x, y = _two(place, collate(batch))
        inputs.append(torch.as_tensor(x).detach().cpu())
        labels.extend(y.tolist() if hasattr(y, "tolist") else y)
    shapes = {tuple(part.shape[1:]) for part in inputs}
    if len(shapes) > 1 or sum(map(len, inputs)) != len(given):
        raise DataError(
            f"{place}: the loader's collate_fn must give one row per item and one "
            f"shape, got {validate.show(sorted(shapes))}; pad all rows to one length"
        )
    return Read(inputs=torch.cat(inputs), labels=as_labels(place, labels))


def _batches(given: Any) -> Iterator[list[Any]]:
    for begin in range(0, len(given), _CHUNK):
        yield [given[row] for row in range(begin, min(begin + _CHUNK, len(given)))]


def _say_random(place: str, given: Any, inputs: Tensor) -> None:
    """Warn if reading a few samples again reveals a random transform."""
    kept = inputs.numpy()
    for row in np.unique(np.linspace(0, len(kept) - 1, _PROBES, dtype=int)).tolist():
        again = _array(_two(place, given[row])[0]).reshape(inputs.shape[1:])
        if not np.array_equal(again.astype(kept.dtype), kept[row]):
            _LOG.warning(
                "%s: items differ between reads (random transforms); each sample is "
                "fixed as first read, and another run gets different samples unless "
                "torch is seeded first",
                place,
            )
            return
