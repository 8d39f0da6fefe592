"""Exposure before a forget request: training messages that no later noise can undo.

A neighbour of the data's owner received the owner's model in every round. More distant
peers received models that the owner's data had influenced indirectly. No epsilon
applies to either.
"""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn.accounting.ledger.entries import observer_peers
from dfl_unlearn.engine.trainers.interface import trainer_mixing_topologies
from dfl_unlearn.topology.graph import Topology, TopologySchedule

if TYPE_CHECKING:
    from dfl_unlearn.engine.config import SimulationConfig

Sent = Mapping[str, Mapping[int, int]]
"""Owner id -> peer -> messages that the owner sent to it in training."""


def count_messages_from(
    schedule: TopologySchedule, owner: int, rounds: int
) -> NDArray[np.int64]:
    """Return the number of training messages from a peer to each peer, ``(N,)``.

    In each round a peer sends one message to every neighbour that gives it a nonzero
    weight, and none to itself. With faults this is an upper bound: messages that were
    lost, or not sent because a peer was down, count too.
    """

    def takers(network: Topology) -> NDArray[np.int64]:
        column: NDArray[np.float64] = network.weights[:, [owner]].toarray()[:, 0]
        takes = np.zeros(network.n, dtype=np.int64)
        takes[column != 0] = 1
        takes[owner] = 0
        return takes

    if isinstance(schedule, Topology):
        return takers(schedule) * rounds
    counts = np.zeros(schedule.n, dtype=np.int64)
    for t in range(rounds):
        counts += takers(schedule.at(t))
    return counts


def messages_by_owner(
    schedule: TopologySchedule, owners: Iterable[str], rounds: int
) -> dict[str, dict[int, int]]:
    """Return the training messages of several owners, for ``PrivacyLedger.table``.

    ``owners`` are ledger ids; ``"*"`` belongs to no peer and has sent nothing.
    """
    found: dict[str, dict[int, int]] = {}
    for name in owners:
        found[name] = {}
        for owner in () if name == "*" else observer_peers(name):
            counts = count_messages_from(schedule, owner, rounds)
            found[name] = {int(i): int(counts[i]) for i in np.flatnonzero(counts)}
    return found


def training_messages_by_owner(
    topology: Topology, config: "SimulationConfig", owners: Iterable[str], rounds: int
) -> dict[str, dict[int, int]] | None:
    """Return ``messages_by_owner`` for a training run; None if it was asynchronous."""
    if config.trainer.form == "events":
        return None
    schedule = topology if config.schedule is None else config.schedule
    return messages_by_owner(
        trainer_mixing_topologies(config.trainer, schedule), owners, rounds
    )
