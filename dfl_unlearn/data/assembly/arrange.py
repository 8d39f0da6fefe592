"""Reordering of named peers to match the vertices of a topology."""

import unicodedata
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import torch

from dfl_unlearn._base import validate
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.errors import DataError

if TYPE_CHECKING:
    from dfl_unlearn.data.peers import PeerData


def arranged(data: "PeerData", names: Sequence[str]) -> "PeerData":
    """Return the data with its peers reordered; see ``PeerData.arranged``."""
    known = [_key(name) for name in data.peer_names or ()]
    wanted = [_key(name) for name in names]
    if sorted(known) != sorted(wanted):
        other = sorted(set(known) ^ set(wanted)) or wanted
        raise DataError(
            "names: must be the peers' names, each once, got a difference in "
            f"{validate.show(other[:10])}; use the same names in the data and the "
            "topology"
        )
    place = {name: peer for peer, name in enumerate(known)}
    order = [place[name] for name in wanted]
    if order == sorted(order):
        return data
    rows = np.concatenate([np.arange(*data.offsets[peer : peer + 2]) for peer in order])
    index = torch.from_numpy(rows)
    own, recipe = data.own_tests, data.recipe
    if data.backdoor is not None:  # the recipe refers to the old peer order
        recipe = None
    return replace(
        data,
        store=TensorBatch(data.store.inputs[index], data.store.labels[index]),
        offsets=np.concatenate([[0], np.cumsum(data.sizes[order])]).astype(np.int64),
        origin=data.origin[rows],
        dropped=None if data.dropped is None else data.dropped[rows],
        vacated=None if data.vacated is None else data.vacated[rows],
        own_tests=None if own is None else tuple(own[peer] for peer in order),
        peer_names=tuple((data.peer_names or ())[peer] for peer in order),
        recipe=None if recipe is None else {**recipe, "order": list(names)},
    )


def shared_names(data: "PeerData", names: Sequence[str]) -> int:
    """Return how many of the peers' names occur in ``names``."""
    if data.peer_names is None:
        return 0
    return len(set(map(_key, data.peer_names)) & set(map(_key, names)))


def _key(name: str) -> str:
    return unicodedata.normalize("NFC", str(name)).strip()
