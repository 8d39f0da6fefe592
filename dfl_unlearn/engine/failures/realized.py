"""The realized faults of a single round."""

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

import networkx as nx
import numpy as np
from numpy.typing import NDArray
from scipy.sparse import coo_array, csr_array

from dfl_unlearn._base import validate
from dfl_unlearn.engine.failures.mixing import Mixing, effective, missing_pairs
from dfl_unlearn.errors import UnknownPeerError
from dfl_unlearn.topology.graph import Topology

if TYPE_CHECKING:
    from dfl_unlearn.engine.failures.draws import FaultDraws

Bools = NDArray[np.bool_]
Index = NDArray[np.int64]


@dataclass(frozen=True, kw_only=True, eq=False)
class RoundFaults:
    """The faults that occur in one round.

    Attributes:
        round: Round of the network clock.
        up: Mask of the participating peers, shape ``(N,)``.
        left: Mask of the peers that have left permanently, shape ``(N,)``.
        crashed: Mask of the peers that restart in this round after a crash, shape
            ``(N,)``. They are up but do no work, and their models are not mixed.
        works: Mask of the peers that do their local work, shape ``(N,)``.
        mass: Push-sum mass before the round, shape ``(N,)``, or None.
        draws: The realization that this round belongs to.
    """

    round: int
    up: Bools
    left: Bools
    crashed: Bools
    works: Bools
    mass: NDArray[np.float64] | None
    draws: "FaultDraws"

    def delivers(self, source: int, target: int, copy: int = 0) -> bool:
        """Return whether a message sent in this round arrives, possibly late.

        Both ends must be up and on the same side of any split, and the message must not
        be lost. The existence of the edge is not checked.

        ``copy`` numbers the messages on an edge within the round, from 0; each is lost
          independently.
        """
        pair = self._pair(source, target)
        if not (self.up[source] and self.up[target]):
            return False
        draws, r = self.draws, self.round
        return bool(draws.whole(r, *pair)[0] and not draws.lost(r, *pair, copy)[0])

    def delay(self, source: int, target: int, copy: int = 0) -> int:
        """Return the delay in rounds of a message sent in this round."""
        pair = self._pair(source, target)
        return int(self.draws.delays(self.round, *pair, copy)[0])

    def duplicated(self, source: int, target: int, copy: int = 0) -> bool:
        """Return whether a delivered message is duplicated."""
        pair = self._pair(source, target)
        return bool(self.draws.doubled(self.round, *pair, copy)[0])

    def overtaken(self, source: int, target: int, copy: int = 0) -> bool:
        """Return whether a message arrives after later ones of its round."""
        pair = self._pair(source, target)
        return bool(self.draws.overtaken(self.round, *pair, copy)[0])

    @cached_property
    def ages(self) -> Index:
        """Staleness of the model on each arc; see ``FaultDraws.ages``."""
        return self.draws.ages(self, self.draws.arcs(self.round))

    @cached_property
    def mixing(self) -> Mixing:
        """The effective mixing weights of the round; see ``effective``."""
        draws = self.draws
        arcs = draws.arcs(self.round)
        return effective(
            arcs,
            self.ages,
            policy=draws.plan.weight_policy,
            crashed=self.crashed,
            own=draws.plan.own_checkpoints is not None,
            mass=self.mass,
        )

    @cached_property
    def topology(self) -> Topology:
        """The round's topology with its effective weights; ``connected=False``.

        Stale models count as fresh. The weights are labelled doubly stochastic only if
        row and column sums are one to 1e-10.
        """
        arcs, mixing = self.draws.arcs(self.round), self.mixing
        weights = mixing.total(arcs)
        base = arcs.topology
        off = coo_array(weights)
        graph = nx.DiGraph() if base.directed or not _paired(weights) else nx.Graph()
        graph.add_nodes_from(range(base.n))
        apart = off.row != off.col
        graph.add_edges_from(
            zip(off.col[apart].tolist(), off.row[apart].tolist(), strict=True)
        )
        doubly = bool(np.abs(mixing.column_sums(arcs) - 1).max() <= 1e-10)
        return Topology(
            graph=graph,
            weights=weights,
            name=f"{base.name}, round {self.round}",
            labels=base.labels,
            stochastic="doubly" if doubly else "row",
            connected=False,
        )

    def counts(self) -> dict[str, int]:
        """Return the number of faults of each kind, omitting zeros.

        ``down``, ``left``, ``crashed`` and ``idle`` (up, but without local work) count
        peers. ``lost``, ``cut``, ``late``, ``dropped`` (the edge was omitted although
        its own message arrived, or nothing fresh enough arrived), ``duplicates`` and
        ``reordered`` count messages of the training round.
        """
        draws, arcs = self.draws, self.draws.arcs(self.round)
        pair = (arcs.source, arcs.target)
        sent = self.up[arcs.source] & self.up[arcs.target]
        whole = draws.whole(self.round, *pair)
        lost = draws.lost(self.round, *pair)
        arrives = sent & whole & ~lost
        gone = sent & missing_pairs(arcs, self.ages, draws.plan.weight_policy)
        found = {
            "down": int((~self.up & ~self.left).sum()),
            "left": int(self.left.sum()),
            "crashed": int(self.crashed.sum()),
            "idle": int((self.up & ~self.works & ~self.crashed).sum()),
            "lost": int((sent & whole & lost).sum()),
            "cut": int((sent & ~whole).sum()),
            "late": int((arrives & (draws.delays(self.round, *pair) > 0)).sum()),
            "dropped": int((gone & arrives).sum()),
            "duplicates": int((arrives & draws.doubled(self.round, *pair)).sum()),
            "reordered": int((arrives & draws.overtaken(self.round, *pair)).sum()),
        }
        return {name: count for name, count in found.items() if count}

    def _pair(self, source: int, target: int) -> tuple[Index, Index]:
        validate.integer(
            source=source,
            target=target,
            at_least=0,
            at_most=self.draws.n - 1,
            error=UnknownPeerError,
        )
        return np.array([source]), np.array([target])


def _paired(weights: csr_array) -> bool:
    """Return whether every arc has a reverse arc."""
    pattern = weights.astype(bool)
    return int((pattern != pattern.T).nnz) == 0
