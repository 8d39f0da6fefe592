"""What ``retrain`` would cost, found without training."""

from dataclasses import replace

from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.events.communication_cost import count_traffic
from dfl_unlearn.engine.messages.simulated_time import sample_gradients_in_rounds
from dfl_unlearn.engine.rounds.least_squares_backend import is_closed_form
from dfl_unlearn.errors import RefusedError
from dfl_unlearn.simulation.absent_owners import announcer
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.cost import Cost, add_communication_cost
from dfl_unlearn.unlearning.requests.participants_under_churn import announce_retraining
from dfl_unlearn.unlearning.requests.recovery_message_log import (
    log_cost_without_training,
)
from dfl_unlearn.unlearning.requests.requester_departure import without_departing_peer


def excess_over_retraining_notes(
    cost: Cost, run: TrainedRun, request: ResolvedRequest, retain: PeerData
) -> tuple[str, ...]:
    """Return a note if repeating the run's training on ``retain`` would cost less."""
    config, history = run.config, run.history and run.history.final
    if history is None or not config.local.known or is_closed_form(config, 0):
        return ()
    if config.faults.unreliable:
        theirs = _cost_under_faults(run, request)
    else:
        setup, seconds = replace(run, data=retain).setup, history.simulated_seconds
        theirs = Cost(
            sample_gradients=sample_gradients_in_rounds(setup, range(config.rounds)),
            payload_bytes=int(count_traffic([(setup, 0, config.rounds)]).bytes[-1]),
        )
        if seconds is not None and history.rounds[-1] == config.rounds:
            theirs = replace(theirs, simulated_seconds=float(seconds[-1]))
    amounts = {
        "gradients": (cost.gradient_evaluations, theirs.gradient_evaluations),
        "bytes": (cost.payload_bytes, theirs.payload_bytes),
        "simulated time": (cost.simulated_seconds, theirs.simulated_seconds),
    }
    ratios = [
        f"{ours / training:,.2f} times the {name}"
        for name, (ours, training) in amounts.items()
        if ours > training > 0
    ]
    if not ratios:
        return ()
    return (
        f"it took {' and '.join(ratios)} of training, so retrain is cheaper in that",
    )


def _cost_under_faults(run: TrainedRun, request: ResolvedRequest) -> Cost:
    """Return the cost of ``retrain`` from its log, or zeros if it would be refused.

    Offline peers compute nothing, but unlike training it waits for them to start.
    """
    remaining = without_departing_peer(run, request)
    transport = remaining.transport()
    try:
        data = announce_retraining(run, request, transport)
    except RefusedError:
        return Cost()
    setup, rounds = replace(remaining, data=data).setup, run.config.rounds
    gradients = log_cost_without_training(setup, None, rounds, transport)
    cost = Cost(rounds=rounds, sample_gradients=gradients)
    return add_communication_cost(cost, transport.log, run, announcer(run, request))
