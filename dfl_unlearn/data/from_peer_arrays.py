"""Assembly of user-supplied per-peer data into one store."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import DataLoader, Dataset

from dfl_unlearn._core import validate
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.formats.in_memory import (
    RawSamples,
    align_column_order,
    concat_parts,
    is_dataframe_or_series,
    samples_to_tensors,
)
from dfl_unlearn.data.labels import Value, encode_labels
from dfl_unlearn.errors import DataError


@dataclass(frozen=True, kw_only=True, eq=False)
class AssembledData:
    """The ``PeerData`` fields of the same names."""

    store: TensorBatch
    offsets: NDArray[np.int64]
    origin: NDArray[np.int64]
    test: TensorBatch
    own_tests: tuple[TensorBatch, ...] | None
    num_classes: int
    classes: tuple[Value, ...] | None
    labels_counted: bool
    peer_names: tuple[str, ...] | None
    test_owner: NDArray[np.int64] | None


def assemble_peer_data(
    peers: Sequence[Any] | Mapping[Any, Any],
    test: Any,
    tests: Sequence[Any] | Mapping[Any, Any] | None,
    *,
    num_classes: int | None,
    classes: Sequence[Any] | None,
    dtype: torch.dtype | None,
) -> AssembledData:
    """Build the fields of ``PeerData`` from user-supplied samples.

    The arguments are those of ``PeerData.from_tensors``.
    """
    if isinstance(peers, Dataset | DataLoader | TensorBatch) or is_dataframe_or_series(
        peers
    ):
        raise DataError(
            "peers: must be a list with the samples of each peer, got one "
            f"{type(peers).__name__}; split it with torch.utils.data.random_split, or "
            "let PeerData.load(Dataset.of(train, test), peers=8) or "
            "PeerData.from_table do it"
        )
    names = tuple(map(str, peers)) if isinstance(peers, Mapping) else None
    given = list(peers.values() if isinstance(peers, Mapping) else peers)
    if not given:
        raise DataError(
            "peers: must be a list of at least one (inputs, labels) pair, got none; "
            "give one pair per peer"
        )
    if tests is None and (isinstance(test, Mapping) or _is_per_peer_list(test)):
        test, tests = None, test
    own = [] if tests is None else _order_test_sets(tests, peers, len(given))
    if test is None and not own:
        raise DataError(
            "test: must be samples that no peer trains on, got none; give "
            "test=(inputs, labels), or one test set per peer as tests=[...]"
        )
    common = [] if test is None else [test]
    places = [f"peer {i}" for i in range(len(given))]
    places += ["test"] * len(common) + [f"tests[{i}]" for i in range(len(own))]
    count = len(given)
    parts = _read_parts(places, [*given, *common, *own], dtype, count)
    numbers, known = encode_labels(
        [part.labels for part in parts],
        num_classes=num_classes,
        classes=_common_class_names(parts, num_classes) if classes is None else classes,
        record=lambda part, row: f"{places[part]}, sample {row}",
        trained=count,
    )
    sizes = [len(part) for part in parts[:count]]
    tested = [
        TensorBatch(part.inputs, labels)
        for part, labels in zip(parts[count:], numbers[count:], strict=True)
    ]
    del parts[count:]
    store = concat_parts(parts, numbers[:count])
    test_owner = None
    if not common:
        test_owner = np.repeat(np.arange(count), [len(each) for each in tested])
        tested = _concat_test_sets(tested)
    return AssembledData(
        store=store,
        offsets=np.concatenate([[0], np.cumsum(sizes)]).astype(np.int64),
        origin=np.arange(len(store), dtype=np.int64),
        test=tested[0],
        own_tests=tuple(tested[1:]) if own else None,
        num_classes=known.count,
        classes=known.values,
        labels_counted=known.found,
        peer_names=names,
        test_owner=test_owner,
    )


def _read_parts(
    places: Sequence[str],
    given: Sequence[Any],
    dtype: torch.dtype | None,
    trained: int,
) -> list[RawSamples]:
    """Read all parts and align those of the peers so that they fit in one store."""
    lengths = [len(each) if _is_sized_dataset(each) else 0 for each in given]
    total = sum(lengths)
    parts = [
        samples_to_tensors(place, each, dtype, coming=total - read)
        for place, each, read in zip(places, given, accumulate(lengths), strict=True)
    ]
    return align_column_order(places, parts, trained)


def _concat_test_sets(tests: list[TensorBatch]) -> list[TensorBatch]:
    """Return the concatenated test set, followed by each peer's view into it."""
    inputs = torch.cat([each.inputs for each in tests])
    labels = torch.cat([each.labels for each in tests])
    cuts = np.cumsum([0, *map(len, tests)]).tolist()
    return [TensorBatch(inputs, labels)] + [
        TensorBatch(inputs[a:b], labels[a:b]) for a, b in pairwise(cuts)
    ]


def _is_sized_dataset(given: object) -> bool:
    """Return whether an object is a PyTorch dataset with a length."""
    return isinstance(given, Dataset) and hasattr(given, "__len__")


def _is_per_peer_list(test: Any) -> bool:
    """Return whether ``test`` lists one test set per peer, not a pair of arrays."""
    if not isinstance(test, list | tuple) or not test:
        return False
    return all(
        isinstance(each, Dataset | DataLoader | TensorBatch)
        or (
            isinstance(each, tuple | list)
            and len(each) == 2
            and (is_dataframe_or_series(each[0]) or getattr(each[0], "ndim", 0) >= 2)
        )
        for each in test
    )


def _order_test_sets(
    tests: Sequence[Any] | Mapping[Any, Any],
    peers: Sequence[Any] | Mapping[Any, Any],
    count: int,
) -> list[Any]:
    """Return the peers' test sets in the peers' order."""
    if isinstance(tests, Mapping):
        names = list(peers) if isinstance(peers, Mapping) else list(range(count))
        if set(tests) != set(names):
            other = sorted(map(str, set(tests) ^ set(names)))
            raise DataError(
                "tests: must have the peers' names, each once, got others: "
                f"{validate.safe_repr(other)}; name one test set per peer"
            )
        return [tests[name] for name in names]
    validate.of_type((list, tuple), tests=tests)
    if len(tests) != count:
        raise DataError(
            f"tests: must have {count} entries, one per peer, got {len(tests)}; give "
            "a shared test set as test=(inputs, labels)"
        )
    return list(tests)


def _common_class_names(
    parts: Sequence[RawSamples], num_classes: int | None
) -> tuple[str, ...] | None:
    """Return the class names of the parts' datasets if they all agree, else None."""
    names = {part.classes for part in parts}
    if len(names) != 1 or num_classes is not None:
        return None
    return names.pop()
