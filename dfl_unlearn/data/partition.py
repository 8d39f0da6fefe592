"""IID and non-IID partitions of a dataset among peers.

A partition is a function ``(labels, n, rng, *, ...)`` that returns the ascending sample
indices of each peer; only ``lists`` keeps another order. No sample is assigned to two
peers, and a peer without any relays. Several labels per sample are passed as one, the
rank of their combination.
"""

import heapq
import logging
import numbers
from collections.abc import Mapping, Sequence, Set
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.strict_json import from_json
from dfl_unlearn._core.files.text_file import read_text
from dfl_unlearn._core.run_size_limits import LOAD_BYTES, PEERS, check_limit
from dfl_unlearn.data.batch import label_groups
from dfl_unlearn.data.labels import natural_sort_key
from dfl_unlearn.data.reading_rules import ListRule
from dfl_unlearn.errors import DataError, InvalidArgumentError
from dfl_unlearn.registry import Registry
from dfl_unlearn.rng import RngTree

Parts = tuple[NDArray[np.int64], ...]

partitions: Registry[Parts] = Registry(
    "partitions", packages=("dfl_unlearn.data.partition",)
)

_LOG = logging.getLogger(__name__)
_GIVEN = ("labels", "n", "rng")


def split(
    name: str, labels: Tensor, n: int, rng: RngTree, options: Mapping[str, Any]
) -> Parts:
    """Return each peer's sample indices under a registered partition.

    Raises:
        DataError: If there are more peers than samples, or an index is invalid or
            repeated.
        InvalidArgumentError: If the partition does not take an option.
    """
    check_limit(PEERS, n, name)
    for key in _GIVEN:
        if key in options:
            raise InvalidArgumentError(
                f"{name}: option {key!r} must be left out, got "
                f"{validate.safe_repr(options[key])}; it comes from the data"
            )
    built = partitions.build(name, labels=label_groups(labels), n=n, rng=rng, **options)
    parts = tuple(np.asarray(part, None if len(part) else np.int64) for part in built)
    detail = ", ".join(f"{key}={validate.safe_repr(options[key])}" for key in options)
    words = name.replace("-", " ").capitalize() + (f" {detail}" if detail else "")
    if len(parts) != n:
        raise DataError(
            f"{name}: must give one list of indices per peer ({n}), got {len(parts)}; "
            "match the number of peers"
        )
    sizes = [len(part) for part in parts]
    if not all(sizes) and (n > len(labels) or not any(sizes)):
        raise DataError(
            f"peer {sizes.index(0)} received 0 samples ({words}). Take fewer peers or "
            "give it samples."
        )
    _check_partition(name, parts, len(labels))
    warn_of_empty_peers(sizes)
    return parts


def warn_of_empty_peers(
    sizes: Sequence[int], names: Sequence[str] | None = None
) -> None:
    """Name the peers that have no samples, if there are any."""
    empty = [names[i] if names else i for i, size in enumerate(sizes) if not size]
    if empty:
        _LOG.warning(
            "peers: %d of %d have no samples and only relay models: %s",
            len(empty),
            len(sizes),
            ", ".join(map(validate.safe_repr, empty[:10]))
            + ", ..." * (len(empty) > 10),
        )


@partitions.register("iid")
def iid(labels: Tensor, n: int, rng: RngTree) -> Parts:
    """IID partition: shuffle all samples, then split into equal parts (up to one)."""
    order = rng.numpy("data-split").permutation(len(labels))
    return _sort_parts(np.array_split(order, n))


@partitions.register("dirichlet")
def dirichlet(
    labels: Tensor,
    n: int,
    rng: RngTree,
    *,
    alpha: float = 0.5,
    min_per_peer: int = 1,
) -> Parts:
    """Non-IID partition: split each class by symmetric Dirichlet proportions.

    A small ``alpha`` concentrates each class on a few peers, and a large one approaches
    IID. Peers with fewer than ``min_per_peer`` samples then take random samples from
    the largest peer.

    Args:
        labels: Class of every sample, shape ``(R,)``.
        n: Number of peers.
        rng: Source of randomness.
        alpha: Concentration, > 0.
        min_per_peer: Minimum number of samples per peer, >= 0.

    Returns:
        The sample indices of each peer; every sample is used.

    Raises:
        DataError: If the labels are not classes, or there are too few samples.

    References:
        Hsu, Qi and Brown (2019), Measuring the effects of non-identical data
        distribution for federated visual classification.
    """
    validate.number(alpha=alpha, above=0)
    validate.integer(min_per_peer=min_per_peer, at_least=0)
    classes = labels.numpy()
    if labels.is_floating_point():
        raise DataError(
            f"dirichlet: labels must be int64 classes, got {labels.dtype}; split a "
            "regression with iid, shards or by-size"
        )
    if n * min_per_peer > len(classes):
        raise DataError(
            f"dirichlet: must have at least {n * min_per_peer} samples for {n} peers "
            f"with min_per_peer={min_per_peer}, got {len(classes)}; take fewer peers"
        )
    generator = rng.numpy("data-split")
    parts: list[list[int]] = [[] for _ in range(n)]
    for label in np.unique(classes):
        rows = generator.permutation(np.flatnonzero(classes == label))
        share = _dirichlet_proportions(generator, alpha, n)
        cuts = np.rint(np.cumsum(share)[:-1] * len(rows)).astype(np.int64)
        owners = np.searchsorted(cuts, np.arange(len(rows)), side="right")
        for owner, row in zip(owners.tolist(), rows.tolist(), strict=True):
            parts[owner].append(row)
    # The largest peer is always above the minimum, so no receiver becomes a donor.
    givers = [(-len(part), peer) for peer, part in enumerate(parts)]
    heapq.heapify(givers)
    for part in parts:
        while len(part) < min_per_peer:
            largest = parts[giver := givers[0][1]]
            part.append(largest.pop(int(generator.integers(len(largest)))))
            heapq.heapreplace(givers, (-len(largest), giver))
    return _sort_parts(parts)


@partitions.register("shards")
def shards(labels: Tensor, n: int, rng: RngTree, *, per_peer: int = 2) -> Parts:
    """Non-IID partition: sort by label, cut into equal shards, assign at random.

    Args:
        labels: Label of every sample, shape ``(R,)``.
        n: Number of peers.
        rng: Source of randomness.
        per_peer: Shards that each peer gets, >= 1.

    Returns:
        The sample indices of each peer; every sample is used.

    Raises:
        DataError: If there are fewer samples than shards.

    References:
        McMahan et al. (2017), Communication-efficient learning of deep networks from
        decentralized data, section 3.
    """
    validate.integer(per_peer=per_peer, at_least=1)
    if n * per_peer > len(labels):
        raise DataError(
            f"shards: must have at least {n * per_peer} samples for {n} peers with "
            f"per_peer={per_peer}, got {len(labels)}; take fewer peers or shards"
        )
    order = np.argsort(labels.numpy(), kind="stable")
    pieces = np.array_split(order, n * per_peer)
    deal = rng.numpy("data-split").permutation(n * per_peer).reshape(n, per_peer)
    return _sort_parts([np.concatenate([pieces[s] for s in hand]) for hand in deal])


@partitions.register("by-size")
def by_size(labels: Tensor, n: int, rng: RngTree, *, sizes: Sequence[int]) -> Parts:
    """Random partition with given sizes; any remaining samples are unused.

    Args:
        labels: Label of every sample, shape ``(R,)``.
        n: Number of peers.
        rng: Source of randomness.
        sizes: Number of samples for each of the N peers, each >= 0.

    Returns:
        The sample indices of each peer.

    Raises:
        DataError: If the number of sizes is not N, or their sum is too large.
    """
    validate.of_type((list, tuple, np.ndarray), sizes=sizes)
    if len(sizes) != n:
        raise DataError(
            f"by-size: sizes must have {n} entries, one per peer, got {len(sizes)}; "
            "match the number of peers"
        )
    for peer, size in enumerate(sizes):
        if not _is_integer(size) or size < 0:
            raise DataError(
                f"by-size: sizes[{peer}] must be an integer >= 0, got "
                f"{validate.safe_repr(size)}; give a number of samples"
            )
    total = int(sum(sizes))
    if total > len(labels):
        raise DataError(
            f"by-size: sizes must sum to at most {len(labels)} (the size of the "
            f"dataset), got {total}; use smaller sizes"
        )
    order = rng.numpy("data-split").permutation(len(labels))[:total]
    return _sort_parts(np.split(order, np.cumsum(sizes)[:-1]))


@partitions.register("lists")
def lists(
    labels: Tensor,
    n: int,
    rng: RngTree,
    *,
    lists: Sequence[Sequence[int]] | Mapping[str, Sequence[int]] | Path,
    _rules: tuple[ListRule, ...] = (),
) -> Parts:
    """Explicit partition: list each peer's samples; any others are unused.

    Args:
        labels: Label of every sample, shape ``(R,)``.
        n: Number of peers.
        rng: Not used.
        lists: The sample indices of each peer, as lists, arrays, tensors or sets. They
            come in a list, a matrix, a dict by peer, or a JSON file with a list or an
            object. The keys of a dict are sorted naturally, and name the peers.

    Returns:
        The sample indices of each peer, in the order given; a set is sorted.

    Raises:
        DataError: If an entry is not a valid sample index.
    """
    plain = _plain_lists(lists)
    parts = list(plain.values() if isinstance(plain, dict) else plain)
    for peer, rows in enumerate(parts):
        for row in (min(rows, default=0), max(rows, default=0)):
            if not 0 <= row < len(labels):
                raise DataError(
                    f"lists[{peer}]: indices must be in 0..{len(labels) - 1}, got "
                    f"{validate.safe_repr(row)}; the dataset has {len(labels)}"
                )
    if "sorted-lists" in _rules:
        return _sort_parts(parts)
    return tuple(np.asarray(rows, dtype=np.int64) for rows in parts)


def normalized_options(name: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return a partition's options, with those of ``lists`` as JSON values."""
    if name != "lists" or "lists" not in options:
        return dict(options)
    return {**options, "lists": _plain_lists(options["lists"])}


def _plain_lists(given: Any) -> list[list[int]] | dict[str, list[int]]:
    """Return the indices of each peer, by name unless the keys are 0 .. N-1."""
    if isinstance(given, str | Path):
        given = _read_lists(Path(given).expanduser())
    given = given.tolist() if hasattr(given, "tolist") else given
    validate.of_type((list, tuple, Mapping), lists=given)
    if not isinstance(given, Mapping):
        return [_plain_indices(peer, rows) for peer, rows in enumerate(given)]
    named = {str(key): _plain_indices(key, rows) for key, rows in given.items()}
    if len(named) < len(given):
        raise DataError(
            f"lists: must have each peer once, got {validate.safe_repr(list(given))}; "
            "use only integers or only strings as keys"
        )
    names = sorted(named, key=natural_sort_key)
    if names == list(map(str, range(len(names)))):
        return [named[name] for name in names]
    return {name: named[name] for name in names}


def _read_lists(file: Path) -> Any:
    where = validate.safe_path(file)
    text = read_text(file, where, max_bytes=LOAD_BYTES.most // 8, remedy="(use a dict)")
    try:
        return from_json(text)
    except (ValueError, RecursionError) as error:
        raise DataError(
            f"lists: {where} must be a JSON file, got {validate.safe_repr(str(error))}"
            '; write it as {"0": [4, 2], "1": [0, 7]}'
        ) from error


def _plain_indices(peer: object, rows: Any) -> list[int]:
    """Return a peer's indices as integers; NumPy often leaves them as floats."""
    place = f"lists[{validate.safe_repr(peer)}]"
    rows = rows.tolist() if hasattr(rows, "tolist") else rows
    if not isinstance(rows, list | tuple | range | Set):
        raise DataError(
            f"{place}: must be a list of sample indices, got "
            f"{validate.safe_repr(rows)}; give one list per peer"
        )
    indices = [row.tolist() if hasattr(row, "tolist") else row for row in rows]
    for row in indices:
        if not (_is_integer(row) or (isinstance(row, float) and row.is_integer())):
            raise DataError(
                f"{place}: must hold sample indices, got {validate.safe_repr(row)}; "
                "count the samples from 0"
            )
    return sorted(map(int, indices)) if isinstance(rows, Set) else [*map(int, indices)]


def _is_integer(value: object) -> bool:
    return isinstance(value, numbers.Integral) and not isinstance(value, bool)


def _dirichlet_proportions(
    generator: np.random.Generator, alpha: float, n: int
) -> NDArray[np.float64]:
    """Draw Dirichlet proportions; if all underflow, one random peer gets everything."""
    share = generator.dirichlet(np.full(n, alpha))
    if not np.isfinite(share).all():
        share = np.zeros(n)
        share[generator.integers(n)] = 1.0
    return share


def _sort_parts(parts: Sequence[Sequence[int] | NDArray[np.integer]]) -> Parts:
    return tuple(np.sort(np.asarray(part, dtype=np.int64)) for part in parts)


def _check_partition(name: str, parts: Sequence[NDArray[np.int64]], rows: int) -> None:
    """Reject a partition with repeated, invalid or unsorted indices."""
    used = np.concatenate(parts)
    if used.dtype != np.int64 or used.min() < 0 or used.max() >= rows:
        raise DataError(
            f"{name}: must give int64 sample indices in 0..{rows - 1}, got "
            f"{used.dtype} in {used.min()}..{used.max()}; correct the partition"
        )
    ordered = np.sort(used)
    twice = ordered[1:][ordered[1:] == ordered[:-1]]
    if len(twice):
        peers = [peer for peer, part in enumerate(parts) if twice[0] in part]
        raise DataError(
            f"{name}: every sample must go to one peer, got sample {twice[0]} at "
            f"peers {', '.join(map(str, peers))}; list it once"
        )
    owner = np.repeat(np.arange(len(parts)), [len(part) for part in parts])
    unsorted = owner[1:][(np.diff(used) < 0) & (np.diff(owner) == 0)]
    if len(unsorted) and name != "lists":
        raise DataError(
            f"{name}: indices must be ascending, got others for peer {unsorted[0]}; "
            "sort them"
        )
