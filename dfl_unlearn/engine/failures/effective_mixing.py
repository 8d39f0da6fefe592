r"""The effective mixing matrix of a round with missing or stale messages.

Given the mixing matrix W, let :math:`a_{ij}` be the staleness of the model that peer i
uses from peer j, if any. A round computes

.. math:: x_i \leftarrow \sum_{j} A_{ij} \, x_j^{(t - a_{ij})}, \qquad \sum_j A_{ij}=1,

and the weight of missing messages is reassigned by the weight policy (see
``FaultPlan``). A peer that is down neither sends nor receives, so its row is that of
the identity and its parameters stay bitwise identical. All matrices have the sparsity
pattern of W.

Push-sum (Kempe, Dobra and Gehrke 2003), in terms of estimates: with column-stochastic A
and masses w, values :math:`s_i = w_i x_i` mix as :math:`s^+ = A s`, :math:`w^+ = A w`,
so the estimates mix by the row-stochastic :math:`R_{ij} = A_{ij} w_j / w^+_i`. Masses
do not depend on data.
"""

from dataclasses import dataclass

import numpy as np
from scipy.sparse import csr_array

from dfl_unlearn._core.array_types import Floats, Index, Mask
from dfl_unlearn.engine.failures.plan import WeightPolicy
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.topology.graph import Topology


@dataclass(frozen=True, kw_only=True, eq=False)
class Arcs:
    """The directed edges (arcs) of a topology and the positions of their weights.

    Attributes:
        topology: The communication graph.
        pattern: Sparsity pattern of W with a full diagonal, in CSR format.
        target: Receiver of every arc, in the order of the rows of W, shape ``(E,)``.
        source: Sender, shape ``(E,)``.
        weight: ``W[target, source]``, shape ``(E,)``.
        place: Index of every arc among the entries of ``pattern``, shape ``(E,)``.
        own: Index of every peer's diagonal entry, shape ``(N,)``.
        diagonal: The diagonal of W, shape ``(N,)``.
        back: Index of the reverse arc, or -1 if there is none, shape ``(E,)``.
    """

    topology: Topology
    pattern: csr_array
    target: Index
    source: Index
    weight: Floats
    place: Index
    own: Index
    diagonal: Floats
    back: Index

    @classmethod
    def of(cls, topology: Topology) -> Arcs:
        """Extract the arcs of a topology."""
        w, n = topology.weights, topology.n
        # Adding the identity creates diagonal entries and leaves the others intact.
        eye = csr_array((np.ones(n), np.arange(n), np.arange(n + 1)), shape=(n, n))
        pattern = csr_array(w + eye)
        pattern.sort_indices()
        rows = np.repeat(np.arange(n), np.diff(pattern.indptr))
        columns = pattern.indices.astype(np.int64)
        diagonal_entry = rows == columns
        place = np.flatnonzero(~diagonal_entry)
        target, source = rows[place], columns[place]
        key = target * n + source
        at = np.searchsorted(key, source * n + target)
        at = np.minimum(at, max(len(key) - 1, 0))
        paired = key[at] == source * n + target if len(key) else np.zeros(0, bool)
        return cls(
            topology=topology,
            pattern=pattern,
            target=target,
            source=source,
            weight=pattern.data[place],
            place=place,
            own=np.flatnonzero(diagonal_entry),
            diagonal=np.asarray(w.diagonal(), dtype=np.float64),
            back=np.where(paired, at, -1),
        )

    @property
    def symmetric(self) -> bool:
        """Whether W equals its transpose, up to 1e-12."""
        if (self.back < 0).any():
            return False
        apart = np.abs(self.weight - self.weight[self.back])
        return bool(apart.max(initial=0.0) <= 1e-12)


@dataclass(frozen=True, kw_only=True, eq=False)
class EffectiveMixing:
    """The effective weights of a round.

    ``entries`` maps each staleness, ascending from 0, to the values on
    ``Arcs.pattern``. ``mass`` is the push-sum mass after the round, shape ``(N,)``, or
    None.
    """

    entries: dict[int, Floats]
    mass: Floats | None

    def summed_over_staleness(self, arcs: Arcs) -> csr_array:
        """Return the weights summed over staleness, without zeros, ``(N, N)``."""
        data = np.sum(list(self.entries.values()), axis=0)
        base = arcs.pattern
        found = csr_array((data, base.indices, base.indptr), shape=base.shape)
        found = found.copy()
        found.eliminate_zeros()
        return found

    def column_sums(self, arcs: Arcs) -> Floats:
        """Return the column sums over all staleness values, shape ``(N,)``."""
        data: Floats = np.sum(list(self.entries.values()), axis=0)
        n = arcs.topology.n
        return np.bincount(arcs.pattern.indices, data, n).astype(np.float64)

    def keeps_mean(self, arcs: Arcs) -> bool:
        """Return whether the round preserves the unweighted mean, to 1e-9 relative."""
        if any(entries.any() for age, entries in self.entries.items() if age):
            return False
        return bool(np.abs(self.column_sums(arcs) - 1).max() <= 1e-9)


def check_weight_policy(arcs: Arcs, policy: WeightPolicy) -> None:
    """Reject a weight policy that is incompatible with the mixing matrix."""
    if policy == "symmetric_drop" and not arcs.symmetric:
        raise InvalidArgumentError(
            "faults.weight_policy: must not be 'symmetric_drop' on weights that are "
            "not symmetric (both ends of an edge keep the same weight); use 'self' or "
            "'push_sum'"
        )
    if policy == "push_sum" and arcs.topology.stochastic == "row":
        raise InvalidArgumentError(
            "faults.weight_policy: must not be 'push_sum' on weights whose columns do "
            "not sum to 1; use 'self'"
        )
    if policy != "push_sum" and arcs.topology.stochastic == "column":
        raise InvalidArgumentError(
            f"faults.weight_policy: must be 'push_sum' on column-stochastic weights, "
            f"got {policy!r}"
        )


def undelivered_arc_mask(arcs: Arcs, age: Index, policy: WeightPolicy) -> Mask:
    """Return a mask of the arcs that deliver nothing, shape ``(E,)``.

    ``age`` is the staleness of each arc's model, or -1 for none, shape ``(E,)``.
    """
    missing: Mask = age < 0
    if policy == "symmetric_drop":
        missing = missing | missing[arcs.back]
    return missing


def effective_mixing(
    arcs: Arcs,
    age: Index,
    *,
    policy: WeightPolicy,
    crashed: Mask,
    own: bool,
    mass: Floats | None,
) -> EffectiveMixing:
    """Return the effective mixing weights of a round.

    Args:
        arcs: Arcs of the topology.
        age: Staleness of each arc's model, or -1 for none, shape ``(E,)``.
        policy: Rule that reassigns the weight of missing messages.
        crashed: Peers that restart in this round, shape ``(N,)``; no peer uses their
            models.
        own: Whether they restart from a local checkpoint instead of their neighbours;
            their rows are then those of the identity, applied to the restored model.
        mass: Push-sum mass before the round, or None.
    """
    missing = undelivered_arc_mask(arcs, age, policy)
    weight = np.where(missing, 0.0, arcs.weight)
    kept_by = arcs.source if policy == "push_sum" else arcs.target
    n = arcs.topology.n
    diagonal = arcs.diagonal + np.bincount(
        kept_by[missing], weights=arcs.weight[missing], minlength=n
    )
    # Isolated peers get weight exactly 1; a sum of weights may be off by an ulp.
    alone = np.bincount(arcs.target, weights=~missing, minlength=n) == 0
    if policy != "push_sum":
        diagonal[alone] = 1.0
    if crashed.any():
        weight, diagonal = _reweight_restarting_peers(
            arcs, age, weight, diagonal, crashed, own
        )
    after = None
    if mass is not None:
        moved = weight * mass[arcs.source]
        kept = diagonal * mass
        after = kept + np.bincount(arcs.target, weights=moved, minlength=n)
        weight, diagonal = moved / after[arcs.target], kept / after
    entries = {}
    for a in range(int(age.max(initial=0)) + 1):
        data = np.zeros(len(arcs.pattern.data))
        data[arcs.place] = np.where(age == a, weight, 0.0)
        if a == 0:
            data[arcs.own] = diagonal
        entries[a] = data
    return EffectiveMixing(entries=entries, mass=after)


def _reweight_restarting_peers(
    arcs: Arcs,
    age: Index,
    weight: Floats,
    diagonal: Floats,
    crashed: Mask,
    own: bool,
) -> tuple[Floats, Floats]:
    """Give restarting peers rows that exclude their lost state."""
    takes = crashed[arcs.target]
    found = np.where(age >= 0, arcs.weight, 0.0)
    if own:
        found = np.zeros_like(found)
    total = np.bincount(arcs.target, weights=found, minlength=len(diagonal))
    share = found / np.where(total > 0, total, 1.0)[arcs.target]
    weight = np.where(takes, share, weight)
    diagonal = np.where(crashed, 0.0 if not own else 1.0, diagonal)
    return weight, diagonal
