r"""Base-(k+1) graphs: exact averaging of any number of peers in a few sparse rounds.

Let b = k + 1. If n has no prime factor above b, the peers form a grid with sides of at
most b, and averaging along each axis in turn is exact. Any other n is split by its
digits in base b into parts of :math:`a b^p` peers, each made of a groups:

1. Every part averages as a grid.
2. Each part in turn, largest first, exchanges with all later peers, using the weight
   that brings the mean of each of its groups to the global mean.
3. After its exchange, each group averages as a grid.

This takes at most :math:`2 \log_b n + 2` rounds. If that saves rounds, only the factor
of n that does not form a grid is treated this way, and the others become further axes.

References:
    Takezawa, Sato, Bao, Niwa and Yamada (2023), Beyond exponential graph:
    communication-efficient topologies for decentralized learning via finite-time
    convergence.
"""

import math
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from scipy.sparse import block_diag, csr_array, diags_array, eye_array, kron

from dfl_unlearn._core import validate
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.schedules import schedules
from dfl_unlearn.topology.simple_graph import check_graph_size
from dfl_unlearn.topology.time_varying.base import ChangingNetwork
from dfl_unlearn.topology.time_varying.round_topology import topology_from_mixing_matrix


@schedules.register("base-graph")
@dataclass(frozen=True, kw_only=True)
class BaseGraph(ChangingNetwork):
    """Average any number of peers exactly, with few neighbours per round.

    Attributes:
        degree: Maximum number k of neighbours per round. 1 gives a one-peer graph,
            which is the one-peer hypercube if n is a power of two.

    Example:
        >>> from dfl_unlearn import BaseGraph
        >>> BaseGraph(n=6).period, BaseGraph(n=6, degree=2).period
        (4, 2)
    """

    degree: int = 1

    def __post_init__(self) -> None:
        """Check the fields."""
        super().__post_init__()
        validate.integer(degree=self.degree, at_least=1)
        check_graph_size(self.n, self.n * min(self.degree, self.n) / 2, source="degree")

    @property
    def period(self) -> int:
        """Number of rounds, from round 0, to the exact average; they then repeat."""
        return len(self._mixing_matrices)

    def network(self, t: int) -> Topology:
        """Return the topology of round ``t``, with symmetric weights."""
        return topology_from_mixing_matrix(
            self._mixing_matrices[self._topology_cache_key(t)]
        )

    def _topology_cache_key(self, t: int) -> int:
        return t % self.period

    @cached_property
    def _mixing_matrices(self) -> list[csr_array]:
        self._check_peer_count_set()
        n, base = self.n, min(self.degree + 1, self.n)
        smooth = math.prod(_greedy_factors(n, base))
        if smooth == n:
            return _mixing_matrices_by_factors(n, base)
        rest = n // smooth
        factored = [
            _mix_along_axis(w, outer=smooth)
            for w in _mixing_matrices_by_digits(rest, base)
        ]
        factored += [
            _mix_along_axis(w, inner=rest)
            for w in _mixing_matrices_by_factors(smooth, base)
        ]
        return min(factored, _mixing_matrices_by_digits(n, base), key=len)


def _greedy_factors(n: int, base: int) -> list[int]:
    """Return factors of n of at most ``base``, chosen greedily from the largest."""
    side = next((side for side in range(base, 1, -1) if n % side == 0), None)
    return [] if side is None else [side, *_greedy_factors(n // side, base)]


def _averaging_matrix(n: int) -> csr_array:
    return csr_array(np.full((n, n), 1 / n))


def _mix_along_axis(weights: csr_array, *, outer: int = 1, inner: int = 1) -> csr_array:
    """Apply a mixing matrix along the middle axis of a grid of peers."""
    within = kron(weights, eye_array(inner), format="csr")
    return csr_array(kron(eye_array(outer), within, format="csr"))


def _mixing_matrices_by_factors(n: int, base: int) -> list[csr_array]:
    """Return the mixing matrices that average n peers if n has only small factors."""
    rounds, inner = [], 1
    for side in _greedy_factors(n, base):
        rounds.append(
            _mix_along_axis(
                _averaging_matrix(side), outer=n // (inner * side), inner=inner
            )
        )
        inner *= side
    return rounds


def _mixing_matrices_by_digits(n: int, base: int) -> list[csr_array]:
    """Return the mixing matrices that average any number of peers (steps 1 to 3)."""
    powers = [base**p for p in reversed(range(n.bit_length()))]
    parts = [(n // size % base, size) for size in powers if n // size % base]
    whole = [
        _mixing_matrices_by_factors(groups * size, base) or [_averaging_matrix(1)]
        for groups, size in parts
    ]
    grouped = [
        [
            _mix_along_axis(w, outer=groups)
            for w in _mixing_matrices_by_factors(size, base)
        ]
        or [_averaging_matrix(groups)]
        for groups, size in parts
    ]
    rounds = [[own[t % len(own)] for own in whole] for t in range(len(whole[0]))]
    for t in range(len(grouped[0]) + 1):
        trades = t < len(parts) - 1
        done = grouped[:t] if trades else grouped
        blocks = [own[t % len(own)] for own in done]
        if trades:
            groups, size = parts[t]
            blocks.append(_exchange_matrix(groups, size, behind=n % size, base=base))
        rounds.append(blocks)
    return [csr_array(block_diag(blocks)) for blocks in rounds]


def _exchange_matrix(groups: int, size: int, *, behind: int, base: int) -> csr_array:
    """Connect each peer after a part to one peer in each of the part's groups."""
    n = groups * size + behind
    part = np.arange(groups * size).reshape(groups, size)
    others = np.tile(np.arange(groups * size, n), groups)
    entries = [(np.full(len(others), size / n), part[:, :behind].ravel(), others)]
    # The part's other peers already agree, but averaging still helps in training.
    idle = part[:, behind:].ravel()
    for first in range(0, len(idle), base):
        clique = idle[first : first + base]
        i, j = np.triu_indices(len(clique), 1)
        entries.append((np.full(len(i), 1 / len(clique)), clique[i], clique[j]))
    shares, rows, columns = map(np.concatenate, zip(*entries, strict=True))
    links = csr_array((shares, (rows, columns)), shape=(n, n))
    links = links + links.T
    return csr_array(links + diags_array(1 - links.sum(axis=1)))
