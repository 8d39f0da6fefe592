"""The edges of one round and the faults that individual messages meet on them."""

from collections import Counter
from itertools import pairwise

import numpy as np

from dfl_unlearn.engine.failures.plan_realization import RoundFaults
from dfl_unlearn.topology.graph import Topology


class RoundEdges:
    """Neighbours and faults of one round.

    ``neighbours`` lists each peer's out-neighbours, ascending, where both ends are
    ``up``; ``shares`` holds each one's fraction of the peer's column of W.
    """

    def __init__(self, topology: Topology, faults: RoundFaults | None) -> None:
        """Collect the usable edges; ``faults`` is None in a fault-free round."""
        self.topology, self.faults = topology, faults
        up = np.ones(topology.n, dtype=np.bool_) if faults is None else faults.up
        weights = topology.weights.tocsc().sorted_indices().tocoo()
        target, source, weight = weights.row, weights.col, np.abs(weights.data)
        total = np.bincount(source, weight, minlength=topology.n)
        some = (source != target) & (weight > 0) & up[source] & up[target]
        cuts = np.searchsorted(source[some], np.arange(topology.n + 1)).tolist()
        targets = target[some].tolist()
        shares = (weight[some] / total[source[some]]).tolist()
        self.up: list[bool] = up.tolist()
        self.neighbours: list[list[int]] = [targets[a:b] for a, b in pairwise(cuts)]
        self.shares: list[list[float]] = [shares[a:b] for a, b in pairwise(cuts)]
        self._copies: Counter[tuple[int, int]] = Counter()

    def delay(self, source: int, target: int, counts: Counter[str]) -> int | None:
        """Return the delay in rounds of an edge's next message; None if it is lost.

        Its faults are added to ``counts`` under the keys of ``RoundFaults.counts``.
        """
        if self.faults is None:
            return 0
        draws, copy = self.faults.draws, self._copies[source, target]
        self._copies[source, target] += 1
        where = self.faults.round, np.array([source]), np.array([target])
        if not draws.whole(*where)[0]:
            counts["cut"] += 1
            return None
        if draws.lost(*where, copy)[0]:
            counts["lost"] += 1
            return None
        late = int(draws.delays(*where, copy)[0])
        counts["late"] += late > 0
        counts["duplicates"] += int(draws.doubled(*where, copy)[0])
        counts["reordered"] += int(draws.overtaken(*where, copy)[0])
        if late > draws.plan.oldest:
            counts["dropped"] += 1
            return None
        return late
