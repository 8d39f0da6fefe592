r"""Epidemic learning: in every round, each peer sends its model to s random peers.

Each peer takes the unweighted mean of its own model and those it received. In
expectation, one round multiplies the squared distances between the peers by

* ``epidemic-oracle``: :math:`\frac{1}{s + 1} (1 - \frac{s}{n - 1})`;
* ``epidemic-local``: :math:`\frac{1}{s} (1 - (1 - \frac{s}{n - 1})^n) - \frac{1}{n-1}`.

References:
    de Vos, Farhadkhani, Guerraoui, Kermarrec, Pires and Sharma (2023), Epidemic
    learning: boosting decentralized learning with randomized communication.
"""

from dataclasses import dataclass

import numpy as np
from scipy.sparse import csr_array

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.mixing import Stochastic
from dfl_unlearn.topology.schedules import schedules
from dfl_unlearn.topology.simple_graph import check_graph_size
from dfl_unlearn.topology.time_varying.base import (
    RandomNetwork,
    version_stable_permutation,
)
from dfl_unlearn.topology.time_varying.round_topology import (
    Pairs,
    topology_from_mixing_matrix,
)

_SWITCHES = 8  # average number of switches per edge


@dataclass(frozen=True, kw_only=True)
class _EpidemicBase(RandomNetwork):
    degree: int = 4

    def __post_init__(self) -> None:
        super().__post_init__()
        validate.integer(
            degree=self.degree,
            at_least=1,
            at_most=self.n - 1 if self.n else None,
            why="it is the number of peers that each peer sends to",
        )
        check_graph_size(self.n, self.n * self.degree, source="degree")


@schedules.register("epidemic-oracle")
@dataclass(frozen=True, kw_only=True)
class EpidemicOracle(_EpidemicBase):
    """Average over a fresh random regular graph in every round.

    Any two peers can communicate, regardless of the run's topology. The mean of the
    models is preserved.

    Attributes:
        degree: Neighbours of every peer, below ``n``; ``n * degree`` must be even.

    Example:
        >>> from dfl_unlearn import EpidemicOracle
        >>> len(EpidemicOracle(n=10, degree=3).at(5).edges)
        15
    """

    def __post_init__(self) -> None:
        """Check that such a graph exists."""
        super().__post_init__()
        if self.n * self.degree % 2:
            raise InvalidArgumentError(
                f"degree: n * degree must be even, got {self.n} * {self.degree}; use "
                f"degree {self.degree + 1}, or epidemic-local"
            )

    def network(self, t: int) -> Pairs:
        """Return the edges of round ``t``."""
        return _random_regular_edges(self.n, self.degree, self.draws(t))


@schedules.register("epidemic-local")
@dataclass(frozen=True, kw_only=True)
class EpidemicLocal(_EpidemicBase):
    """Let each peer send to a few randomly chosen peers in every round.

    Any two peers can communicate, regardless of the run's topology. Some peers receive
    more models than others, so the mean is preserved only in expectation.

    Attributes:
        degree: Number of peers that each peer sends to, below ``n``.

    Example:
        >>> from dfl_unlearn import EpidemicLocal
        >>> EpidemicLocal(n=10, degree=3).at(0).stochastic
        'row'
    """

    @property
    def stochastic(self) -> Stochastic:
        """Whether every round's weights are doubly, row or column stochastic."""
        return "row"

    def network(self, t: int) -> Topology:
        """Return the arcs of round ``t`` with uniform averaging weights."""
        n, draws = self.n, self.draws(t)
        # Floyd's sampling of offsets 1 .. n-1, vectorised; offset 0 is the peer itself.
        ahead = np.zeros((self.degree + 1, n), dtype=np.int64)
        for k, most in enumerate(range(n - self.degree, n), start=1):
            drawn = 1 + (draws.random(n) * most).astype(np.int64)
            ahead[k] = np.where((ahead[:k] == drawn).any(axis=0), most, drawn)
        senders = np.tile(np.arange(n), len(ahead))
        takers = (senders + ahead.ravel()) % n
        shares = 1.0 / np.bincount(takers)[takers]
        return topology_from_mixing_matrix(
            csr_array((shares, (takers, senders)), shape=(n, n)), "row"
        )


def _random_regular_edges(n: int, degree: int, draws: np.random.Generator) -> Pairs:
    """Draw a regular graph by switching edges of a circulant graph and relabelling.

    Stored runs redraw their topologies, so the result must not depend on the NetworkX
    version. Relabelling makes every pair equally likely to be an edge.
    """
    if 2 * degree >= n:  # few switches succeed in a dense graph
        linked = np.ones((n, n), dtype=np.bool_)
        i, j = _random_regular_edges(n, n - 1 - degree, draws).T
        linked[i, j] = linked[j, i] = False
        return np.argwhere(np.triu(linked, 1))
    # An odd degree adds n / 2 edges between opposite peers.
    lap, peer = np.divmod(np.arange(n * degree // 2), n)
    jump = np.where(lap < degree // 2, lap + 1, n // 2)
    edges = np.column_stack([peer, (peer + jump) % n])
    if degree > 1:
        for _ in range(round(_SWITCHES / (1 - degree / n) ** 2)):
            edges = _double_edge_swap(edges, n, draws)
    return np.asarray(version_stable_permutation(n, draws)[edges])


def _double_edge_swap(edges: Pairs, n: int, draws: np.random.Generator) -> Pairs:
    """Pair up edges and replace a-b, c-d by a-d, c-b if the graph stays simple."""
    count, half = len(edges), len(edges) // 2
    edges = edges[version_stable_permutation(count, draws)]
    tails, heads = np.where(draws.random(count) < 0.5, edges.T, edges.T[::-1])
    partner = np.arange(count)
    partner[:half] += half
    partner[half : 2 * half] -= half
    ends = np.stack([heads, heads[partner]])
    keys = (np.minimum(tails, ends) * n + np.maximum(tails, ends)).ravel()
    _, which, times = np.unique(keys, return_inverse=True, return_counts=True)
    new = (times[which[count:]] == 1) & (tails != ends[1])
    return np.column_stack([tails, np.where(new & new[partner], ends[1], heads)])
