"""The samples that a PyTorch loader takes from its dataset."""

import logging
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, cast

import numpy as np
from torch.utils import data as torch_data

from dfl_unlearn.errors import DataError

_LOG = logging.getLogger(__name__)


def loader_indices(
    place: str, loader: "torch_data.DataLoader[Any]"
) -> list[int] | None:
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
        _LOG.warning(
            "%s: its DistributedSampler gives %d samples to two peers, and forgetting "
            "one copy leaves the other; give it drop_last=True",
            place,
            sampler.total_size - count,
        )
    return None if len(rows) == count else rows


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
