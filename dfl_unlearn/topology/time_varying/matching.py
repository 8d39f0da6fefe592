"""Random matchings: in every round, peers pair up and each pair averages.

References:
    Boyd, Ghosh, Prabhakar and Shah (2006), Randomized gossip algorithms (the
    synchronous model; the matching here is a maximal one).
"""

from dataclasses import dataclass, replace
from functools import cached_property
from typing import Self

import numpy as np

from dfl_unlearn._core.run_size_limits import PEERS
from dfl_unlearn.errors import TopologyError
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.schedules import schedules
from dfl_unlearn.topology.simple_graph import check_connected
from dfl_unlearn.topology.time_varying.base import (
    RandomNetwork,
    peers_of_numbers,
    version_stable_permutation,
)
from dfl_unlearn.topology.time_varying.round_topology import (
    Pairs,
    as_edge_array,
    topology_from_edges,
)


@schedules.register("random-matching")
@dataclass(frozen=True, kw_only=True)
class RandomMatching(RandomNetwork):
    """Average with one random neighbour per round.

    Edges are visited in random order, and an edge is selected if both ends are still
    unmatched. On the complete graph this gives a uniform perfect matching, with one
    peer left over if n is odd.

    Attributes:
        links: The pairs that can be matched. None takes the edges of the run's
            topology, or all pairs outside a run. If ``n`` is stated, they are
            positions; otherwise an integer is a name if the names are integers.

    Example:
        >>> from dfl_unlearn import RandomMatching
        >>> len(RandomMatching(n=8).at(0).edges)
        4
    """

    links: tuple[tuple[int, int], ...] | None = None

    def __post_init__(self) -> None:
        """Check that the edges connect all peers."""
        super().__post_init__()
        if self.links is not None:
            object.__setattr__(
                self, "links", tuple(map(tuple, self._candidate_pairs.tolist()))
            )
            if self.n:
                whole = topology_from_edges(self._candidate_pairs, self.n)
                check_connected(whole.graph, whole.labels, source="links")

    def fitted(self, topology: Topology, seed: int) -> Self:
        """Return the schedule with its unset fields filled in from a run."""
        if self.links is not None and not self.n:
            peer = peers_of_numbers({i for x in self.links for i in x}, topology.roster)
            links = tuple((peer[i], peer[j]) for i, j in self.links)
            return replace(self, n=topology.n, links=links).fitted(topology, seed)
        found, n = super().fitted(topology, seed), topology.n
        if self.links is not None or found.n != n:
            return found
        if topology.directed:
            raise TopologyError(
                "topology: must be undirected for random-matching, whose pairs send "
                "both ways, got a directed one; use make_undirected=True"
            )
        if len(topology.edges) == n * (n - 1) // 2:
            return found
        return replace(found, links=tuple(map(tuple, topology.edges.tolist())))

    def network(self, t: int) -> Pairs:
        """Return the pairs of round ``t``."""
        draws = self.draws(t)
        if self.links is None:
            return version_stable_permutation(self.n, draws)[self.n % 2 :].reshape(
                -1, 2
            )
        free, taken = [True] * self.n, []
        for i, j in self._candidate_pairs[
            version_stable_permutation(len(self._candidate_pairs), draws)
        ].tolist():
            if free[i] and free[j]:
                free[i] = free[j] = False
                taken.append((i, j))
        return np.array(taken)

    @cached_property
    def _candidate_pairs(self) -> Pairs:
        return as_edge_array(self.links, self.n or PEERS.most, "links")
