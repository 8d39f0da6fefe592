"""Data of a Flower app: conversion to ``PeerData``, and removal of the forget set."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from flwr.app import Context
from torch import Tensor
from torch.utils.data import DataLoader, Subset

from dfl_unlearn._core import validate
from dfl_unlearn.data.formats.dataloader_indices import loader_indices
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.errors import DataError, DataMismatchError, InvalidTypeError
from dfl_unlearn.flower.client_calls import STATE


def kept(dataset: Any, context: Context) -> Any:
    """Return a Flower client's retain set: its training data minus its forget set.

    Args:
        dataset: All its training samples, in the order that requests index: a map-style
            dataset, a tensor, an array or a pandas table.
        context: The Flower context that the app was called with.

    Returns:
        A ``Subset``, or the retained samples of a tensor, array or table. ``dataset``
        itself if there is nothing to forget, as under ``flwr run``.

    Raises:
        InvalidTypeError: If the dataset is not indexable.
        DataMismatchError: If an index of the forget set is out of range.

    Example:
        >>> from flwr.app import Context, RecordDict
        >>> from dfl_unlearn import kept
        >>> context = Context(1, 1, {}, RecordDict(), {})  # nothing to forget
        >>> kept(["a", "b", "c"], context)
        ['a', 'b', 'c']
    """
    validate.of_type(Context, context=context)
    is_indexed = hasattr(dataset, "__len__") and hasattr(dataset, "__getitem__")
    if not is_indexed or isinstance(dataset, tuple | str | Mapping):
        raise InvalidTypeError(
            "dataset: must have a length and be indexable, got "
            f"{type(dataset).__name__}; write DataLoader(kept(dataset, context), "
            "...), or call kept for inputs and labels separately"
        )
    if STATE not in context.state:
        return dataset
    gone = np.asarray(context.state[STATE]["forget"], dtype=np.int64)
    if (gone >= len(dataset)).any():
        raise DataMismatchError(
            f"dataset: must hold sample {gone.max()} of the forget set, got "
            f"{len(dataset)} samples; pass all samples that the client trains on"
        )
    rows = np.delete(np.arange(len(dataset)), gone).tolist()
    if isinstance(dataset, Tensor | np.ndarray):
        return dataset[rows]
    return dataset.iloc[rows] if hasattr(dataset, "iloc") else Subset(dataset, rows)


def peer_data(loaders: Sequence[Any], test: Any, **options: Any) -> PeerData:
    """Convert the clients' data to ``PeerData``, indexed as ``kept`` indexes them.

    Args:
        loaders: A ``DataLoader`` or a dataset per ``partition-id``, including those of
            ``flwr-datasets``. Items are pairs, or dicts of an input and a ``label``.
        test: The test set, in the same form.
        **options: As in ``PeerData.from_tensors``.

    Returns:
        The peers' data.

    Raises:
        DataError: If a loader selects part of its dataset with a sampler.

    Example:
        >>> import torch
        >>> from dfl_unlearn import peer_data
        >>> sets = [[(torch.rand(3), i % 2) for i in range(n)] for n in (4, 6, 2)]
        >>> peer_data(sets[:2], test=sets[2]).sizes.tolist()
        [4, 6]
    """
    validate.of_type((list, tuple), why="one for every partition-id", loaders=loaders)
    for peer, loader in enumerate(loaders):
        place = f"peer {peer}"
        if isinstance(loader, DataLoader) and loader_indices(place, loader) is not None:
            sampler = getattr(loader.batch_sampler, "sampler", loader.batch_sampler)
            raise DataError(
                f"{place}: loader must yield all samples of its dataset, as kept "
                f"indexes them, got a {type(sampler or loader.sampler).__name__}; use "
                "Subset(dataset, indices)"
            )
    return PeerData.from_datasets(loaders, test, **options)
