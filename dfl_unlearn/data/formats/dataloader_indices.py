"""The samples that a PyTorch loader takes from its dataset."""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, cast

import numpy as np
from torch.utils import data as torch_data

from dfl_unlearn.data.formats.dataset_items import ItemKeys, split_item
from dfl_unlearn.errors import DataError


def loader_indices(place: str, loader: torch_data.DataLoader[Any]) -> list[int] | None:
    """Return the ascending indices that a loader yields, or None for all.

    Raises:
        DataError: If it repeats a sample, or takes other samples in every epoch.
    """
    if not hasattr(loader.dataset, "__len__") or isinstance(
        loader.dataset, torch_data.IterableDataset
    ):
        return None
    count = len(cast(Any, loader.dataset))
    sampler: Any = loader.sampler
    if loader.batch_sampler is not None:
        sampler = loader.batch_sampler
    if type(sampler) is torch_data.BatchSampler:  # ``drop_last`` drops nothing for good
        sampler = sampler.sampler
    rows = _fixed_indices(sampler, count)
    if rows is None or len(set(rows)) < len(rows):
        raise DataError(
            f"{place}: loader must yield the same samples in every epoch, each once, "
            f"got the sampler {type(sampler).__name__}; give the dataset, or a Subset "
            "of it"
        )
    if rows and not 0 <= rows[0] <= rows[-1] < count:
        raise DataError(
            f"{place}: loader must yield indices in 0..{count - 1}, got {rows[0]} to "
            f"{rows[-1]}; make the sampler for this dataset"
        )
    if (
        isinstance(sampler, torch_data.DistributedSampler)
        and sampler.total_size > count
    ):
        raise DataError(
            f"{place}: DistributedSampler must give each sample to one peer, got "
            f"{sampler.total_size - count} that it repeats, of which a request would "
            "leave a copy; give the sampler drop_last=True"
        )
    return None if len(rows) == count else rows


def samples_of_custom_loader(place: str, given: Any) -> int | None:
    """Count the samples of a loader that indexes them, but whose length is in batches.

    Returns:
        The count; None for any other dataset.

    Raises:
        DataError: If indexing and iteration give different numbers of samples.
    """
    if not all(hasattr(given, name) for name in ("__iter__", "__len__")):
        return None
    length = len(given)
    if not _has_item(given, length):
        return None

    def label_shape(item: Any) -> tuple[int, ...]:
        return tuple(
            np.shape(split_item(place, item, ItemKeys.of(place, item, given))[1])
        )

    single = label_shape(given[0])
    shapes = list(map(label_shape, islice(given, length + 2)))
    sizes = [shape[0] for shape in shapes if shape and shape != single]
    if sum(sizes) <= length:
        return None
    # The length may round down, and iteration may drop the last, smaller batch.
    possible = range(sum(sizes[: max(0, length - 1)]), sum(sizes) + max(sizes))
    count = next((row for row in possible if not _has_item(given, row)), None)
    if count is None or not _has_item(given, count - 1):
        raise DataError(
            f"{place}: a loader must index the samples that it yields, got a "
            f"{type(given).__name__} of length {length} that indexes others; give its "
            "dataset, or (inputs, labels) with all its batches concatenated"
        )
    return count


def _has_item(given: Any, row: int) -> bool:
    try:
        given[row]
    except Exception:  # the user's code, beyond the end of its data
        return False
    return True


def _fixed_indices(sampler: Any, count: int) -> list[int] | None:
    """Return a sampler's sorted indices, or None if they depend on chance."""
    kind = type(sampler)
    if kind is torch_data.SubsetRandomSampler:
        return sorted(int(row) for row in sampler.indices)
    if kind in (torch_data.RandomSampler, torch_data.WeightedRandomSampler):
        whole = not sampler.replacement and sampler.num_samples == count
        return list(range(count)) if whole else None
    # One index too many reveals a sampler that repeats samples or never ends.
    first, second = (sorted(islice(_flatten(sampler), count + 1)) for _ in range(2))
    return first if first == second else None


def _flatten(sampler: Iterable[Any]) -> Iterator[int]:
    """Yield the indices of a sampler of single indices or of batches."""
    for drawn in sampler:
        yield from [drawn] if type(drawn) is int else np.ravel(drawn).tolist()
