"""Values that a user gives for each node, such as owners, in any usual container."""

import logging
from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn._core.wording import counted, first_few
from dfl_unlearn.data.graph_requests import node_text
from dfl_unlearn.data.source_records import Texts
from dfl_unlearn.errors import DataError

_LOG = logging.getLogger(__name__)


def is_keyed(values: object) -> bool:
    """Return whether values come with names: as a dictionary or a Series."""
    return isinstance(values, Mapping) or hasattr(values, "iloc")


def in_node_order(
    argument: str, values: Any, names: Texts | None, n: int
) -> NDArray[Any]:
    """Return one value per node, shape ``(n,)``.

    A dictionary or a Series is read by the nodes' names, and anything else in order.

    Raises:
        DataError: If a node has no value, or several.
    """
    if is_keyed(values) and getattr(values, "ndim", 1) == 1:
        keys = [*map(str, range(n))] if names is None else names.tolist()
        values = _by_name(argument, values, keys)
    array = np.asarray(values.cpu() if hasattr(values, "cpu") else values)
    if array.shape != (n,):
        raise DataError(
            f"{argument}: must have one value for each of the {n} nodes, got the shape "
            f"{array.shape}; give them in the graph's order, or as a dictionary or "
            "Series by name"
        )
    return array


def _by_name(argument: str, values: Any, names: list[str]) -> list[Any]:
    given = {node_text(name): value for name, value in values.items()}
    if len(given) < len(values):
        raise DataError(
            f"{argument}: must name each node once, got "
            f"{counted(len(values) - len(given), 'repeated name')}; drop the duplicates"
        )
    if absent := [name for name in names if name not in given]:
        raise DataError(
            f"{argument}: must have a value for every node, got none for "
            f"{first_few(absent, quoted=True)}; index it by the nodes' names, e.g. "
            "with set_index"
        )
    if unknown := len(given.keys() - set(names)):
        _LOG.warning(
            "%s: has %s that the graph lacks; an edge list omits nodes without edges, "
            "which add_nodes_from adds",
            argument,
            counted(unknown, "node"),
        )
    return [given[name] for name in names]


def peer_indices(
    owner: NDArray[Any], peers: int
) -> tuple[NDArray[np.int64], tuple[str, ...] | None]:
    """Return owners as indices from 0, and the peers' names if they count from 1.

    No peer holds a node with a negative owner.

    Raises:
        DataError: If an owner is not a peer's number.
    """
    for value in () if owner.dtype.kind in "iub" else owner.tolist():
        if not (isinstance(value, int | float) and float(value).is_integer()):
            raise DataError(
                f"owner: must be a peer's number for every node, got "
                f"{validate.safe_repr(value)}; fill any gaps, and number names with "
                "series.astype('category').cat.codes"
            )
    indices = owner.astype(np.int64)
    if indices.min() >= 1 and indices.max() == peers:
        return indices - 1, tuple(str(k + 1) for k in range(peers))
    if indices.max() >= peers:
        raise DataError(
            f"owner: must number {peers} peers from 0 or from 1, got owners from "
            f"{indices.min()} to {indices.max()}; raise peers, or count from 0 and "
            "give the owner -1 to nodes that no peer holds"
        )
    if unowned := int((indices < 0).sum()):
        nodes = counted(unowned, "node")
        _LOG.warning("owner: no peer trains on %s whose owner is negative", nodes)
    return indices, None
