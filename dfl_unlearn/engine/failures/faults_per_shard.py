"""Realized faults as the engine applies them, per training round and shard.

The driver draws the faults and passes each shard its mixing weights and the mask of its
working peers, so results do not depend on the backend or the number of shards.

Batches are keyed by the round, so a peer's batch in round t does not depend on whether
it worked in earlier rounds.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np
import scipy.sparse as sp
from numpy.typing import NDArray

from dfl_unlearn._core.array_types import Index, Mask
from dfl_unlearn.engine.failures.byzantine import MessageAttack, MessageAttacker
from dfl_unlearn.engine.failures.effective_mixing import undelivered_arc_mask
from dfl_unlearn.engine.failures.plan_realization import FaultRealization
from dfl_unlearn.engine.record.effective_mixing_matrices import RoundWeights
from dfl_unlearn.engine.trainers.interface import trainer_mixing_topologies
from dfl_unlearn.engine.trainers.support import TrainerSupport
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.rng import RngTree
from dfl_unlearn.topology.graph import Topology, TopologySchedule

if TYPE_CHECKING:
    from dfl_unlearn.engine.backend_inputs import EngineSetup
    from dfl_unlearn.engine.config import SimulationConfig


OWN_CHECKPOINT = "own_checkpoint"
"""Slot of the parameters that a peer restarts from after a crash."""

MEAN_MOVED = "mean_moved"
"""Key in a round's fault counts that flags weights which do not preserve the mean."""


@dataclass(frozen=True, kw_only=True, eq=False)
class ShardFaults:
    """The faults at a shard's peers in one round.

    Attributes:
        entries: (staleness, values on the shard's rows of the sparsity pattern) for
            every staleness that is mixed, ascending from 0.
        up: Mask of the participating peers, shape ``(n,)``.
        works: Mask of the peers that do their local work, shape ``(n,)``.
        crashed: Mask of the restarting peers, shape ``(n,)``.
        forgers: Peers that forge messages, keyed by global row index.
    """

    entries: tuple[tuple[int, NDArray[np.float64]], ...]
    up: Mask
    works: Mask
    crashed: Mask
    forgers: Mapping[int, MessageAttacker] = field(default_factory=dict)


class TrainingFaults:
    """A fault realization indexed by training round and split by shard."""

    def __init__(
        self,
        draws: FaultRealization,
        ahead: int,
        forgers: Sequence[MessageAttacker] = (),
    ) -> None:
        """Wrap a realization whose clock leads training by ``ahead`` rounds."""
        self._forgers = {one.peer: one for one in forgers}
        self.draws, self._ahead = draws, ahead
        self._cuts: tuple[object, list[Index]] | None = None

    @classmethod
    def of(
        cls, setup: "EngineSetup", slots: Mapping[str, object], begin: int
    ) -> "TrainingFaults | None":
        """Return the faults for an engine setup; None if there are none.

        ``slots`` are those of the initial state. Unless they hold the models sent in
          earlier rounds, nothing sent before round ``begin`` is delivered.
        """
        config = setup.config
        forgers = [
            MessageAttacker(peer, lie, setup.rng)
            for peer, lie in config.faults.liars(setup.data)
            if isinstance(lie, MessageAttack)
        ]
        if setup.draws is not None:
            return cls(setup.draws, setup.ahead, forgers)
        if not config.faults:
            return None
        inbox = all(name in slots for name in stale_slot_names(config))
        return cls(
            FaultRealization(
                config.faults,
                trainer_mixing_topologies(config.trainer, setup.schedule),
                setup.rng,
                since=0 if inbox else begin + setup.ahead,
            ),
            setup.ahead,
            forgers,
        )

    def sparsity_pattern(self, t: int) -> sp.csr_array:
        """Return a sparsity pattern that covers every possible weight of round t.

        The same object is returned as long as the topology is unchanged.
        """
        return self.draws.arcs(t + self._ahead).pattern

    def cut(self, t: int, shards: Sequence[Index]) -> list[ShardFaults]:
        """Return the faults of round t for each shard."""
        now, pattern = self.draws.at(t + self._ahead), self.sparsity_pattern(t)
        # After running out of memory, the same topology is split into fewer shards.
        known = self._cuts
        if known is None or known[0] is not pattern or len(known[1]) != len(shards):
            places = np.arange(len(pattern.data))
            numbered = sp.csr_array((places, pattern.indices, pattern.indptr))
            known = self._cuts = (pattern, [numbered[own].data for own in shards])
        return [
            ShardFaults(
                entries=tuple(
                    (age, data[places]) for age, data in now.mixing.entries.items()
                ),
                up=now.up[own],
                works=now.works[own],
                crashed=now.crashed[own],
                forgers=self._forgers,
            )
            for own, places in zip(shards, known[1], strict=True)
        ]

    def works(self, t: int) -> Mask:
        """Return the mask of peers that work in round t, shape ``(N,)``."""
        return self.draws.at(t + self._ahead).works

    def restarting_peers(self, t: int) -> Mask:
        """Return the mask of peers that restart in round t, shape ``(N,)``."""
        return self.draws.at(t + self._ahead).crashed

    def weights(self, t: int) -> RoundWeights:
        """Return the mixing weights of round t."""
        now, pattern = self.draws.at(t + self._ahead), self.sparsity_pattern(t)
        return RoundWeights(
            by_age=tuple(
                sp.csr_array(
                    (entries, pattern.indices, pattern.indptr), shape=pattern.shape
                )
                for entries in now.mixing.entries.values()
            ),
            works=now.works,
        )

    def counts(self, t: int) -> dict[str, int]:
        """Return the fault counts of round t; see ``RoundFaults.counts``."""
        now = self.draws.at(t + self._ahead)
        found = now.counts()
        arcs = self.draws.arcs(now.round)
        if self._forgers:
            taken = ~undelivered_arc_mask(arcs, now.ages, self.draws.plan.weight_policy)
            if forged := int(np.isin(arcs.source[taken], list(self._forgers)).sum()):
                found["forged"] = forged
        if not now.mixing.keeps_mean(arcs):
            found[MEAN_MOVED] = 1
        return found


def replica_shard_faults(each: Sequence[TrainingFaults], t: int) -> ShardFaults:
    """Return the faults of round t (from 0) for a shard of R replicas.

    ``each`` holds one realization per replica. Row ``i R + r`` is peer i of replica r,
    and the entries follow the pattern ``kron(pattern, identity of R)``.
    """
    pointers = each[0].sparsity_pattern(t).indptr.astype(np.int64)
    lengths, r = np.diff(pointers), len(each)
    row = np.repeat(np.arange(len(lengths)), lengths)
    # Row i R + k of the product has the entries of row i, for every k.
    first = (pointers[:-1] * r)[row] + np.arange(len(row)) - pointers[:-1][row]
    everyone = [np.arange(len(lengths))]
    cuts = [one.cut(t, everyone)[0] for one in each]
    ages = sorted({age for cut in cuts for age, _ in cut.entries})
    entries = {age: np.zeros(len(row) * r) for age in ages}
    for k, cut in enumerate(cuts):
        for age, values in cut.entries:
            entries[age][first + k * lengths[row]] = values

    def flat(name: str) -> Mask:
        return np.stack([getattr(cut, name) for cut in cuts], axis=1).reshape(-1)

    return ShardFaults(
        entries=tuple(entries.items()),
        up=flat("up"),
        works=flat("works"),
        crashed=flat("crashed"),
        forgers={
            peer * r + k: one
            for k, cut in enumerate(cuts)
            for peer, one in cut.forgers.items()
        },
    )


class FaultCounter:
    """Accumulates fault counts over the rounds of a run."""

    def __init__(self) -> None:
        """Start with empty counts."""
        self._totals: dict[str, int] = {}
        self._moved: list[int] = []

    @classmethod
    def of(cls, info: Mapping[str, Any]) -> "FaultCounter":
        """Restore the counts from the output of ``info``."""
        seen, known = cls(), info.get("faults", {})
        seen._totals.update(known.get("totals", {}))
        seen._moved.extend(known.get(MEAN_MOVED, ()))
        return seen

    def add(self, completed: int, counts: Mapping[str, int]) -> None:
        """Add the counts of a round."""
        for name, count in counts.items():
            self._totals[name] = self._totals.get(name, 0) + count
        if MEAN_MOVED in counts:
            self._moved.append(completed)

    def info(self) -> dict[str, Any]:
        """Return the ``faults`` entry of ``TrainedRun.info``; empty without faults.

        ``totals`` holds the summed counts; ``mean_moved`` lists the rounds (from 1)
        whose weights did not preserve the peers' mean.
        """
        if not self._totals:
            return {}
        totals = dict(sorted(self._totals.items()))
        return {"faults": {"totals": totals, MEAN_MOVED: list(self._moved)}}


def mixing_sparsity_matrix(
    schedule: TopologySchedule, faults: TrainingFaults | None, t: int
) -> sp.csr_array:
    """Return the matrix whose sparsity pattern round t mixes with.

    The same object is returned as long as the topology is unchanged.
    """
    return schedule.at(t).weights if faults is None else faults.sparsity_pattern(t)


def stale_slot_names(config: "SimulationConfig") -> tuple[str, ...]:
    """Return the slot names of the models sent in earlier rounds, newest first."""
    return tuple(
        stale_slot_name(name, age)
        for age in range(1, config.faults.oldest + 1)
        for name in config.trainer.mixed
    )


def stale_slot_name(name: str, age: int) -> str:
    """Return the slot name of the value that was sent ``age`` rounds ago."""
    return f"past{age}.{name}"


def check_topology_compatibility(
    config: "SimulationConfig", topology: Topology
) -> None:
    """Reject a trainer or fault plan that is incompatible with the topology."""
    if own := TrainerSupport(config.trainer).check_network:
        own(topology)
    if not config.faults:
        return
    schedule = topology if config.schedule is None else config.schedule
    schedule = trainer_mixing_topologies(config.trainer, schedule)
    draws = FaultRealization(config.faults, schedule, RngTree(config.public_seed))
    symmetric = draws.arcs(0).symmetric
    tracking = config.trainer.form == "gradient_tracking"
    if tracking and config.faults.loses_messages and not symmetric:
        raise InvalidArgumentError(
            "faults: must lose no messages with gradient-tracking on weights that are "
            "not symmetric (the mean moves, also where both directions fail); use "
            "symmetric weights, or d-sgd"
        )
