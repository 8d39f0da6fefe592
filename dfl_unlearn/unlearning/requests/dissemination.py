"""Adoption of corrected models and recovery rounds, also under faults.

In a network with faults, a peer that has not received its corrected model keeps its old
one and is excluded from mixing until it has. No pre-request model is averaged in after
the request.
"""

from dataclasses import replace

import torch
from torch import Tensor

from dfl_unlearn.accounting.ledger import PrivacyLedger
from dfl_unlearn.data.peers import PeerData
from dfl_unlearn.engine.backend import EngineSetup
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.events.backend import in_process
from dfl_unlearn.engine.failures.exclusion import WithoutPeers
from dfl_unlearn.engine.messages.faulty_transport import FaultyTransport
from dfl_unlearn.engine.messages.transport import Transport
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.engine.sharing.references import retrain_once
from dfl_unlearn.engine.simulator import continue_training
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.engine.threads import limited_threads
from dfl_unlearn.engine.trainers.theory import gaps
from dfl_unlearn.engine.training.private import charge_rounds, draws_after
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.record.plan import RecordPlan
from dfl_unlearn.unlearning.cost import Cost
from dfl_unlearn.unlearning.requests.rates import Rate, rescheduled
from dfl_unlearn.unlearning.requests.training_messages import (
    after_request,
    log_training,
)


def check_goes_on(config: SimulationConfig, what: str) -> None:
    """Reject further rounds of a trainer that cannot resume from a state."""
    if not getattr(config.trainer, "goes_on", True):
        raise UnsupportedRequestError(
            f"run: must be able to resume training from given models for {what}, got "
            f"{gaps(config)['trainer']}, which only trains from scratch"
        )


def recover(
    run: TrainedRun,
    data: PeerData,
    rows: Tensor,
    rounds: int,
    transport: Transport,
) -> tuple[PeerState, int]:
    """Let peers adopt the corrected models ``rows``, ``(N, P)``, and train on.

    Under faults, a peer that lacks its corrected model can still receive it during
    these rounds and participates from the next round; after a crash it lacks it again.

    Returns:
        The new state, in the run's dtype, and the number of per-sample gradients.
    """
    rows = rows.to(run.state.params.dtype).clone()
    released = PeerState(params=rows, round=run.state.round)
    if not isinstance(transport, FaultyTransport):
        return train_on(run, data, released, rounds, transport, kind="recovery")
    # No old model enters these rounds, not even that of an absent peer: a trainer would
    # initialize that peer's tracker or public copy from it and send those later.
    state, gradients = released, 0
    for _ in range(rounds):
        transport.hand_on(copy=1)
        fresh = transport.current & (transport.applied == transport.clock)
        now = transport.clock
        away = ~transport.current | fresh
        params = torch.where(torch.from_numpy(away)[:, None], rows, state.params)
        setup = replace(
            after_request(run, data),
            ahead=now - state.round,
            draws=WithoutPeers(transport.draws, away, now),
        )
        begun = replace(state, params=params)
        state = _one_round(setup, begun, run.ledger)
        gradients += log_training(setup, begun, 1, transport, kind="recovery")
    return with_old_rows(run, state, transport), gradients


def train_on(
    run: TrainedRun,
    data: PeerData,
    state: PeerState,
    rounds: int,
    transport: Transport,
    *,
    kind: str = "training",
    rate: Rate = "last",
) -> tuple[PeerState, int]:
    """Run ``continue_training`` without faults and log its messages."""
    trained, _ = continue_training(rescheduled(run, rounds, rate), data, state, rounds)
    setup = after_request(run, data)
    return trained, log_training(setup, state, rounds, transport, kind=kind)


def train_again(
    run: TrainedRun, data: PeerData, seed_offset: int, transport: Transport
) -> tuple[TrainedRun, Cost]:
    """Retrain from scratch on ``data``, under the faults of the original training."""
    # The noise is fresh, so every retained sample pays for all rounds again.
    charge_rounds(run.ledger, run.config.private, run.config.rounds)
    retrained = retrain_once(run, data, seed_offset=seed_offset)
    gradients = log_training(retrained.setup, None, run.config.rounds, transport)
    return retrained, Cost(rounds=run.config.rounds, sample_gradients=gradients)


def with_old_rows(run: TrainedRun, state: PeerState, transport: Transport) -> PeerState:
    """Restore the old model of every peer that did not receive the new one."""
    if not isinstance(transport, FaultyTransport) or transport.current.all():
        return state
    held = torch.from_numpy(transport.current)[:, None]
    params = torch.where(held, state.params, run.state.params)
    return PeerState(params=params, slots=state.slots, round=state.round)


def _one_round(
    setup: EngineSetup, state: PeerState, ledger: PrivacyLedger
) -> PeerState:
    """Train for one round under the faults of the setup."""
    config = replace(setup.config, record=RecordPlan(parts=frozenset()))
    charge_rounds(ledger, config.private, 1, first=state.round)
    rng = draws_after(setup.rng, ledger, config.private)
    backend = in_process(config)
    with limited_threads(config.threads):
        backend.start(replace(setup, config=config, rng=rng), state)
        backend.advance(state.round)
        return backend.gather()
