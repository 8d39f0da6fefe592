"""Exposure before a forget request: training messages that no later noise can undo.

A neighbour of the data's owner received the owner's model in every round. More distant
peers received models that the owner's data had influenced indirectly. No epsilon
applies to either.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

import numpy as np

from dfl_unlearn.accounting.ledger.entries import observer_peers
from dfl_unlearn.engine.trainers.interface import trainer_mixing_topologies
from dfl_unlearn.topology.graph import Topology, TopologySchedule
from dfl_unlearn.topology.mixing import Links

if TYPE_CHECKING:
    from dfl_unlearn.engine.config import SimulationConfig

Sent = Mapping[str, Mapping[int, int]]
"""Owner id -> peer -> messages that the owner sent to it in training."""


def messages_by_owner(
    schedule: TopologySchedule, owners: Iterable[str], rounds: int
) -> dict[str, dict[int, int]]:
    """Return the training messages of several owners, for ``PrivacyLedger.table``.

    In each round a peer sends one message to every neighbour that gives it a nonzero
    weight, and none to itself. With faults this is an upper bound: messages that were
    lost, or not sent because a peer was down, count too. ``owners`` are ledger ids;
    ``"*"`` belongs to no peer and has sent nothing.
    """
    found: dict[str, dict[int, int]] = {name: {} for name in owners}
    peer_of = {name: i for name in found if name != "*" for i in observer_peers(name)}
    counts = _count_messages(schedule, list(peer_of.values()), rounds)
    for name, peer in peer_of.items():
        found[name] = dict(sorted(counts[peer].items()))
    return found


def _count_messages(
    schedule: TopologySchedule, senders: list[int], rounds: int
) -> dict[int, Counter[int]]:
    """Count the messages of some senders by receiver, in one pass over the rounds."""
    counts: dict[int, Counter[int]] = {sender: Counter() for sender in senders}
    is_counted = np.isin(np.arange(schedule.n), senders)
    repeats = max(rounds, 1) if isinstance(schedule, Topology) else 1
    for t in range(rounds // repeats if senders else 0):
        takers, sources, _ = Links.of(schedule.at(t).weights)
        arcs = np.column_stack([sources, takers])[is_counted[sources]]
        for source, taker in arcs.tolist():
            counts[source][taker] += repeats
    return counts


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
