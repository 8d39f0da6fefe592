"""Communication cost of training, recomputed from the settings and the seed."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray

from dfl_unlearn._core.wording import counted, first_few
from dfl_unlearn.engine.backend_inputs import EngineSetup
from dfl_unlearn.engine.events.scheduler import RoundPlan, plan_rounds
from dfl_unlearn.engine.failures.plan_realization import FaultRealization
from dfl_unlearn.engine.messages.simulated_time import gossip_messages
from dfl_unlearn.engine.messages.transport import HEADER_BYTES
from dfl_unlearn.engine.personal_layers import sent_size
from dfl_unlearn.engine.rounds.least_squares_backend import (
    is_closed_form,
    log_closed_form_round,
)
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.engine.trainers.asynchronous.interface import EventTrainer
from dfl_unlearn.engine.trainers.interface import (
    message_bytes,
    trainer_mixing_topologies,
)


@dataclass(frozen=True, kw_only=True, eq=False)
class Traffic:
    """Cumulative communication cost after each of the rounds 1 to T, shape ``(T,)``.

    Lost messages are included, and ``bytes`` includes headers. ``unknown`` has the ids
    of the requests whose cost is unknown; both totals are NaN from the first on.
    """

    rounds: NDArray[np.int64]
    messages: NDArray[np.int64 | np.float64]
    bytes: NDArray[np.int64 | np.float64]
    unknown: tuple[str, ...] = ()

    def __repr__(self) -> str:
        """Return the totals."""
        rounds = counted(int(self.rounds[-1:].sum()), "round")
        if self.unknown:
            return (
                f"Traffic({rounds}; the cost of {first_few(self.unknown)} is unknown)"
            )
        return (
            f"Traffic({self.messages[-1:].sum():,} messages, {self.bytes[-1:].sum():,} "
            f"bytes in {rounds})"
        )


def count_traffic(stages: Iterable[tuple[EngineSetup, int, int]]) -> Traffic:
    """Count the messages and bytes of stages: a setup, first round and round count."""
    each = [cost for stage in stages for cost in _cost_per_round(*stage)]
    messages, nbytes = np.array(each, dtype=np.int64).reshape(-1, 2).cumsum(axis=0).T
    return Traffic(rounds=np.arange(1, len(each) + 1), messages=messages, bytes=nbytes)


def plan_rounds_from(
    setup: EngineSetup, first: int, rounds: int
) -> Iterator[RoundPlan]:
    """Yield the plans of an event-driven trainer that restarts at round ``first``."""
    restarted = PeerState(params=torch.empty(0), round=first) if first else None
    return plan_rounds(setup, rounds, restarted)


def _cost_per_round(
    setup: EngineSetup, first: int, rounds: int
) -> list[tuple[int, int]]:
    if isinstance(setup.config.trainer, EventTrainer):
        each = [
            (len(period.messages), sum(sent.nbytes for sent in period.messages))
            for period in plan_rounds_from(setup, first, rounds)
        ]
    else:
        entries = sent_size(setup.model, setup.config)
        size = HEADER_BYTES + message_bytes(setup.config, entries)
        each = [
            (count, count * size)
            for count in _synchronous_message_counts(setup, first, rounds)
        ]
        if each and is_closed_form(setup.config, first):
            log = log_closed_form_round(setup).log
            each[0] = len(log), log.nbytes
    return each


def _synchronous_message_counts(
    setup: EngineSetup, first: int, rounds: int
) -> Iterator[int]:
    """Yield each round's message count: one per edge whose ends are both up."""
    networks = trainer_mixing_topologies(setup.config.trainer, setup.schedule)
    plan, last, up = setup.config.faults, None, np.ones(networks.n, dtype=np.bool_)
    draws = FaultRealization(plan, networks, setup.rng)
    for t in range(first, first + rounds):
        topology = networks.at(t)
        if plan:
            up = draws.at(t).up
        if topology.server:
            yield 2 * int((up & setup.participants(t))[topology.members].sum())
            continue
        if topology is not last:
            last, links = topology, gossip_messages(topology)
        yield int((up[links.sources] & up[links.targets]).sum())
