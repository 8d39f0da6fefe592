"""The peer from which a sum over all peers takes the fewest hops."""

from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn.topology.adjacency import adjacency_matrix, hop_distances
from dfl_unlearn.topology.graph import Topology

_MOST_CANDIDATES = 64  # each takes a few searches of the whole graph


def centre_of(topology: Topology, absent: Iterable[int] = ()) -> int:
    """Return the peer with the fewest hops from and to the farthest ones.

    The peers ``absent`` neither count nor relay. Candidates are tried in the order of a
    lower bound, so that the best of 64 is almost always the best of a larger graph too.
    """
    peers = np.setdiff1d(topology.members, list(absent))
    if topology.server:
        return int(peers[0])
    arcs = adjacency_matrix(topology.graph)[peers][:, peers]
    both_ways = arcs, arcs.T.tocsr()
    # For each peer, the most hops from and to any peer that was searched from.
    farthest = np.zeros((2, len(peers)))

    def search(source: int) -> NDArray[np.float64]:
        hops = np.array([hop_distances(x, indices=source) for x in both_ways])
        np.maximum(farthest, hops, out=farthest)
        return hops

    best, fewest = 0, np.inf
    untried = np.ones(len(peers), dtype=np.bool_)
    for _ in range(_MOST_CANDIDATES):
        bounds = np.where(untried, farthest.sum(0), np.inf)
        candidate = int(bounds.argmin())
        if bounds[candidate] >= fewest:
            break
        untried[candidate] = False
        hops = search(candidate)
        if (total := hops.max(1).sum()) < fewest:
            best = candidate
            fewest = total
        search(int(hops.sum(0).argmax()))  # a peer at the rim raises the most bounds
    return int(peers[best])
