"""Validation samples, taken from the peers' training samples."""

from collections.abc import Iterable
from dataclasses import replace

import numpy as np

from dfl_unlearn.data.batch import label_groups
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.errors import DataError
from dfl_unlearn.rng import RngTree

_EVERY = 5


def with_validation_as_test(
    data: PeerData, requests: Iterable[ResolvedRequest], seed: int
) -> PeerData:
    """Hold out a fifth of each peer's samples, by class, in place of the test set.

    The result depends on no test sample. Samples keep their indices, so that the
    requests still apply: poisoned samples, and those that a request names, stay in
    training, and so does at least one sample of every other forget set.

    Returns:
        The data, in which the held-out samples are marked as dropped.

    Raises:
        DataError: If no peer has enough samples.
    """
    eligible = data.keep.copy()
    if data.backdoor is not None:
        eligible &= ~np.isin(data.origin, data.backdoor.poisoned)
    for request in requests:
        forgotten = np.flatnonzero(request.mask(data))
        whole = request.kind in ("peer", "class") or request.is_whole_peers
        eligible[forgotten[:1] if whole else forgotten] = False
    rows = RngTree(seed).numpy("sweep", who="validation").permutation(len(eligible))
    rows = rows[eligible[rows]]
    classes = label_groups(data.store.labels).numpy()
    rows = rows[np.lexsort((classes[rows], data.owner[rows]))]
    owners = data.owner[rows]
    rank = np.arange(len(rows)) - np.searchsorted(owners, owners)
    held = np.sort(rows[rank % _EVERY == _EVERY - 1])
    if not len(held):
        raise DataError(
            f"data: must have a peer with {_EVERY} samples besides the forget set, to "
            f"hold out validation samples, got at most {rank.max(initial=-1) + 1}; "
            "use fewer peers or more samples"
        )
    dropped, validation = ~data.keep, data.store.take(held)
    dropped[held] = True
    return replace(
        data,
        dropped=dropped,
        test=validation,
        own_tests=None,
        # Features cannot take a trigger, and those of triggered images are test data.
        triggered=None if data.triggered is None else validation.take(held[:0]),
        test_owner=None,
        test_dropped=None,
        held_out=None,
        records=data.records and data.records.without_tests(len(held)),
        recipe=None,
    )
