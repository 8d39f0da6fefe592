"""Removal of optimizer and trainer state after a request.

Momentum, gradient trackers, public copies and in-flight messages all depend on the
forget set, and later training would mix them back in. A trainer whose slots are missing
restarts from the models alone.
"""

from dataclasses import replace

from dfl_unlearn.accounting.certificate import CLAIMED
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.events import event_queue
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.unlearning.contracts import Outcome


def reset_trainer_state(state: PeerState, config: SimulationConfig) -> PeerState:
    """Drop the trainer's persistent state, so that it restarts."""
    carried = (
        *config.trainer.slots,
        event_queue.PEERS,
        event_queue.AGENDA,
        event_queue.CARRIED,
    )
    slots = {name: rows for name, rows in state.slots.items() if name not in carried}
    return replace(state, slots=slots)


def drop_stale_optimizer_state(outcome: Outcome) -> Outcome:
    """Drop slots inherited from the run, which would invalidate the certificate."""
    claim, old = outcome.certificate, outcome.run.state.slots
    if claim is None or claim.status not in CLAIMED or claim.covers_before:
        return outcome
    slots = outcome.state.slots
    new = {name: rows for name, rows in slots.items() if rows is not old.get(name)}
    if len(new) == len(slots):
        return outcome
    return replace(outcome, state=replace(outcome.state, slots=new))
