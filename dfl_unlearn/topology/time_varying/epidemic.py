r"""Epidemic learning: in every round, each peer sends its model to s random peers.

Each peer takes the unweighted mean of its own model and those it received. In
expectation, one round multiplies the squared distances between the peers by

* ``epidemic-oracle``: :math:`\frac{1}{s + 1} (1 - \frac{s}{n - 1})`;
* ``epidemic-local``: :math:`\frac{1}{s} (1 - (1 - \frac{s}{n - 1})^n) - \frac{1}{n-1}`.

References:
    de Vos, Farhadkhani, Guerraoui, Kermarrec, Pires and Sharma (2023), Epidemic
    learning: boosting decentralized learning with randomized communication.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import NDArray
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
from dfl_unlearn.topology.time_varying.round_topology import Pairs, unchecked_topology

_SWITCHES = 8  # average number of switches per edge
_EDGES_AT_ONCE, _ROUNDS_AT_ONCE = 2**12, 64  # small graphs are drawn together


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
        self._check_peer_count_set()
        if t not in self._drawn:
            edges = self.n * self.degree // 2
            count = min(max(_EDGES_AT_ONCE // edges, 1), _ROUNDS_AT_ONCE)
            rounds = range(t - t % count, t - t % count + count)
            streams = [self.draws(each) for each in rounds]
            graphs = _random_regular_edges(self.n, self.degree, streams)
            self._drawn.clear()
            self._drawn.update(zip(rounds, graphs, strict=True))
        return self._drawn[t].copy()

    @cached_property
    def _drawn(self) -> dict[int, Pairs]:
        return {}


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
        weights = csr_array((shares, (takers, senders)), shape=(n, n))
        arcs, reverse = np.sort([senders * n + takers, takers * n + senders])
        return unchecked_topology(
            weights, "row", directed=bool((arcs != reverse).any())
        )


def _random_regular_edges(
    n: int, degree: int, streams: Sequence[np.random.Generator]
) -> NDArray[np.int64]:
    """Draw a regular graph from each of k random streams; edges ``(k, E, 2)``.

    It switches edges of a circulant graph, and relabels the peers, which makes every
    pair equally likely to be an edge. Stored runs redraw their topologies, so the
    result must not depend on the NetworkX version.
    """
    k = len(streams)
    graph = np.arange(k)[:, None]
    if 2 * degree >= n:  # few switches succeed in a dense graph
        linked = np.ones((k, n, n), dtype=np.bool_)
        i, j = np.moveaxis(_random_regular_edges(n, n - 1 - degree, streams), -1, 0)
        linked[graph, i, j] = linked[graph, j, i] = False
        return np.argwhere(np.triu(linked, 1))[:, 1:].reshape(k, -1, 2)
    # An odd degree adds n / 2 edges between opposite peers.
    lap, peer = np.divmod(np.arange(n * degree // 2), n)
    jump = np.where(lap < degree // 2, lap + 1, n // 2)
    tails, heads = np.tile(peer, (k, 1)), np.tile((peer + jump) % n, (k, 1))
    if degree > 1:
        for _ in range(round(_SWITCHES / (1 - degree / n) ** 2)):
            tails, heads = _double_edge_swap(tails, heads, n, streams)
    labels = np.array([version_stable_permutation(n, draws) for draws in streams])
    return np.stack([labels[graph, tails], labels[graph, heads]], axis=-1)


def _double_edge_swap(
    tails: NDArray[np.int64],
    heads: NDArray[np.int64],
    n: int,
    streams: Sequence[np.random.Generator],
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Pair up edges and replace a-b, c-d by a-d, c-b if the graph stays simple.

    ``tails`` and ``heads`` are the ends of the edges of k graphs, ``(k, E)`` each.
    """
    k, count = tails.shape
    graph, half = np.arange(k)[:, None], count // 2
    uniforms = np.array([draws.random((2, count)) for draws in streams])
    order = np.argsort(uniforms[:, 0], kind="stable") + graph * count
    one, other = tails.take(order), heads.take(order)
    tails, heads = np.where(uniforms[:, 1] < 0.5, (one, other), (other, one))
    partner = np.arange(count)
    partner[:half] += half
    partner[half : 2 * half] -= half
    ends = np.stack([heads, heads[:, partner]])
    keys = (graph * n + np.minimum(tails, ends)) * n + np.maximum(tails, ends)
    _, which, times = np.unique(keys.ravel(), return_inverse=True, return_counts=True)
    new = (times[which].reshape(keys.shape)[1] == 1) & (tails != ends[1])
    return tails, np.where(new & new[:, partner], ends[1], heads)
