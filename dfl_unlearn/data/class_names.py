"""Class names of datasets, and the joining of differently numbered labels by name.

An ``ImageFolder`` numbers the classes that it finds, so the same number may mean
another class at a peer that lacks one.
"""

import logging
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset

from dfl_unlearn._core import validate
from dfl_unlearn.data.formats.dataset_items import class_columns, label_keys
from dfl_unlearn.data.labels import unique_labels
from dfl_unlearn.errors import DataError

_LOG = logging.getLogger(__name__)

_DEPTH = 3  # wrappers around a dataset that are looked through


@dataclass(frozen=True)
class Numbering:
    """The class names of one dataset.

    Attributes:
        names: The name of each label 0..C-1.
        fixed: Whether it is a standard dataset, which always has all its classes.
        certain: False if a transform or a wrapper may have changed the labels.
        nested: Whether the dataset is inside a wrapper, a concatenation or a loader
            with its own collation. Its names then add no class that no sample has.
    """

    names: tuple[str, ...]
    fixed: bool = False
    certain: bool = True
    nested: bool = False


Sources = tuple[tuple[Numbering | None, NDArray[np.int64]], ...]
"""The datasets that samples come from: each one's numbering and the samples' rows."""


def label_sources(dataset: Any, labels: Any, *, nested: bool = False) -> Sources:
    """Return the sources of a dataset's labels, through subsets and concatenations."""
    if not isinstance(labels, Tensor) or labels.ndim != 1 or labels.is_floating_point():
        return ()
    rows = np.arange(len(labels))
    found = _sources(dataset, rows, rows, labels.long().numpy())
    while type(dataset) is Subset:
        dataset = dataset.dataset
    nested = nested or _class_names(dataset) is None
    return tuple((one and replace(one, nested=nested), at) for one, at in found)


def join_by_class_name(
    labels: Sequence[Any], sources: Sequence[Sources], stated: Sequence[Any] | None
) -> tuple[list[Any], tuple[str, ...] | None, bool]:
    """Give the labels of several datasets one numbering.

    Args:
        labels: The labels of each part.
        sources: Each part's ``label_sources``.
        stated: The user's classes. They set the order if they include all names.

    Returns:
        The labels; the class names, or None; and whether these depend on which peers
        have data.
    """
    found = [
        numbering
        for part, each in zip(labels, sources, strict=True)
        if len(part)
        for numbering in [one for one, _ in each] or [None]
    ]
    named = list(dict.fromkeys(one for one in found if one))
    lists = list(dict.fromkeys(one.names for one in named))
    if not lists or _are_synonyms(named):
        return list(labels), None, False
    certain, every = all(one.certain for one in named), set().union(*lists)
    if not certain and len(lists) > 1:
        _LOG.warning(
            "labels: the datasets have different classes, %s and %s, but a "
            "target_transform or a wrapper changes their labels, so these are kept as "
            "they are; make sure that a number means the same class everywhere",
            *map(validate.safe_repr, lists[:2]),
        )
    complete = certain and None not in found
    ordered = stated is not None and every <= {k for k in stated if isinstance(k, str)}
    if not certain or (len(lists) == 1 and not (ordered and complete)):
        if complete and any(one.nested for one in named):
            complete = len(unique_labels([x.long() for x in labels])) == len(every)
        return list(labels), lists[0] if complete and len(every) > 1 else None, False
    whole = (names for names in lists if len(names) == len(every))
    classes = tuple(map(str, stated)) if stated is not None and ordered else None
    classes = classes or next(whole, tuple(sorted(every)))
    _LOG.log(
        logging.INFO if complete else logging.WARNING,
        "labels: joined by class name as %s%s",
        validate.safe_repr(classes),
        "" if complete else "; data without class names must use this numbering",
    )
    index = {name: k for k, name in enumerate(classes)}
    joined = []
    for part, each in zip(labels, sources, strict=True):
        joined.append(part.clone() if each else part)
        for numbering, rows in each:
            if numbering is not None:
                table = torch.tensor([index[name] for name in numbering.names])
                own = part[rows]  # a negative label marks an unlabelled sample
                joined[-1][rows] = torch.where(own < 0, own, table[own.clamp(min=0)])
    return joined, classes, not ordered


def labels_in_classes(
    place: str, labels: Any, sources: Sources, classes: Sequence[Any] | None
) -> Any:
    """Return labels in the numbering of existing data with these ``classes``.

    Raises:
        DataError: If only some of their class names are among these.
    """
    names = {name for one, _ in sources if one and one.certain for name in one.names}
    if names.isdisjoint(classes or ()):
        return labels
    if unknown := sorted(names.difference(classes or ())):
        raise DataError(
            f"{place}: classes must be among {validate.safe_repr(classes)}, got "
            f"{validate.safe_repr(unknown)}; leave them out, or name them in classes= "
            "of the first peers' data"
        )
    return join_by_class_name([labels], [sources], classes)[0][0]


def _are_synonyms(named: Sequence[Numbering]) -> bool:
    """Return whether a standard dataset's classes go by other names in another."""
    return any(
        len(one.names) == len(other.names) and set(one.names).isdisjoint(other.names)
        for one in named
        if one.fixed
        for other in named
    )


def _sources(
    dataset: Any,
    index: NDArray[np.int64],
    rows: NDArray[np.int64],
    labels: NDArray[np.int64],
    depth: int = 0,
) -> list[tuple[Numbering | None, NDArray[np.int64]]]:
    """Return the sources of ``labels[rows]``, read at the dataset's ``index``."""
    if type(dataset) is Subset:
        taken = np.asarray(dataset.indices, dtype=np.int64).reshape(-1)[index]
        inner: Any = dataset.dataset
        return _sources(inner, taken % len(inner), rows, labels, depth)
    if type(dataset) is ConcatDataset:
        ends = [0, *dataset.cumulative_sizes]
        found: list[tuple[Numbering | None, NDArray[np.int64]]] = []
        for member, begin, end in zip(dataset.datasets, ends, ends[1:], strict=False):
            if (own := (begin <= index) & (index < end)).any():
                found += _sources(member, index[own] - begin, rows[own], labels, depth)
        return found
    numbering = _numbering(dataset, index)
    if numbering is None and depth < _DEPTH and (inner := _wrapped(dataset)):
        if len(inner) == len(dataset):
            return _sources(inner, index, rows, labels, depth + 1)
        first = np.zeros(1, np.int64)
        hidden = _sources(inner, first, rows[:1], labels, depth + 1)[0][0]
        return [(hidden and Numbering(hidden.names, hidden.fixed, False), rows)]
    if numbering is None:
        return [(None, rows)]
    certain = numbering.certain and bool(labels[rows].max() < len(numbering.names))
    if depth:  # a wrapper may do anything, so compare what it gave with the original
        stored = np.asarray(getattr(dataset, "targets", ()))
        known = stored.shape == (len(dataset),)
        certain = certain and known and np.array_equal(stored[index], labels[rows])
    return [(Numbering(numbering.names, numbering.fixed, certain), rows)]


def _wrapped(dataset: Any) -> Any:
    """Return the one dataset that a user's dataset holds, or None."""
    held = [
        value
        for value in getattr(dataset, "__dict__", {}).values()
        if isinstance(value, torch.utils.data.Dataset) and hasattr(value, "__len__")
    ]
    return held[0] if len(held) == 1 else None


def _class_names(dataset: Any) -> Sequence[str] | None:
    """Return the class names of a torchvision or Hugging Face dataset, or None."""
    names = getattr(dataset, "classes", None)
    if columns := class_columns(dataset):
        key, *others = label_keys(dataset.features) or list(columns)
        names = None if others else columns.get(key)
    if not isinstance(names, list | tuple) or not names:
        return None
    if not all(isinstance(name, str) for name in names) or len(set(names)) < len(names):
        return None
    return names


def _numbering(dataset: Any, index: NDArray[np.int64]) -> Numbering | None:
    """Return the numbering of a dataset's samples at ``index``, or None."""
    if (names := _class_names(dataset)) is None:
        return None
    certain = getattr(dataset, "target_transform", None) is None
    numbers = getattr(dataset, "class_to_idx", None)
    folder = _is_folder(dataset)
    if isinstance(numbers, Mapping) and folder:
        if sorted(numbers.values()) == list(range(len(numbers))):
            names = sorted(numbers, key=numbers.__getitem__)
        certain = certain and _follows_folders(dataset, index, names)
    standard = type(dataset).__module__.startswith("torchvision.datasets.")
    return Numbering(tuple(names), standard and not folder, certain)


def _is_folder(dataset: Any) -> bool:
    """Return whether a dataset lists paths with labels, like ``ImageFolder``."""
    samples = getattr(dataset, "samples", None)
    if not isinstance(samples, list) or not 0 < len(samples) == len(dataset):
        return False
    return isinstance(samples[0], tuple | list) and len(samples[0]) == 2


def _follows_folders(
    dataset: Any, index: NDArray[np.int64], names: Sequence[str]
) -> bool:
    """Return whether no sample's label contradicts the name of its folder."""
    root = os.path.join(str(getattr(dataset, "root", "")), "")
    numbers = {name: k for k, name in enumerate(names)}
    return all(
        numbers.get(str(path).removeprefix(root).partition(os.sep)[0], label) == label
        for path, label in map(dataset.samples.__getitem__, index.tolist())
    )
