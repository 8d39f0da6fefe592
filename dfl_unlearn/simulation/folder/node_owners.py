"""The owners of a graph's nodes, as a run stores them.

A partition depends on the version of the library that computes it, and on every edge.
A run therefore opens with any partition of its graph, which it divides again.
"""

from collections.abc import Iterator

import numpy as np

from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.models.graph_interface import ModelOnGraph
from dfl_unlearn.models.held_data import Layout
from dfl_unlearn.simulation.folder.run_folder import RunFolder

OWNERS = "node-owners.safetensors"


def write_owners(folder: RunFolder, data: PeerData) -> None:
    """Write the peer of each node, if the samples are nodes of a graph."""
    if data.node_owner is not None:
        folder.write_tensors(OWNERS, {"owner": data.node_owner})


def stored_partitions(
    folder: RunFolder, layout: Layout, model: ModelOnGraph
) -> Iterator[tuple[PeerData, ModelOnGraph]]:
    """Yield unverified data and models in which the nodes have the run's owners."""
    if "owner" in layout:
        owner = layout["owner"]
    elif folder.path(OWNERS).exists():
        owner = folder.read_tensors(OWNERS)["owner"].numpy()
    else:
        return
    if len(owner) == len(model.present):
        yield model.divided(owner)
    if layout:  # after a commit, the user may have deleted and reordered nodes
        nodes = model.find_records(layout["checksums"])
        moved = np.zeros(len(model.present), dtype=np.int64)
        moved[nodes[nodes >= 0]] = owner[nodes >= 0]
        yield model.divided(moved)
