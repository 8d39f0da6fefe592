"""Repetitions of a run's training and of a protocol, on any samples.

They take every setting and random number from the real run, and so share its noise.
They therefore stay in memory, and write to no ledger but a copy that is discarded.
"""

import warnings
from dataclasses import replace

from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.record.plan import ListedCheckpoints, RecordPlan
from dfl_unlearn.evaluation.twin.replacements import Replacements
from dfl_unlearn.simulation.repeated_training import train_again
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.simulation.training.early_stopping import with_fixed_lr_schedule
from dfl_unlearn.unlearning.attempt import carried_out_again
from dfl_unlearn.unlearning.attempt_identity import identify_attempt
from dfl_unlearn.unlearning.contracts import Outcome, UnlearningProtocol
from dfl_unlearn.unlearning.requests.repeatable_request import RepeatableRequest

_NO_RECORD = RecordPlan(parts=frozenset())


def repeat_training(run: TrainedRun, data: PeerData, label: str) -> TrainedRun:
    """Train on other samples in the same positions; record what the run recorded."""
    rounds = () if run.record is None else tuple(run.record.checkpoints)
    record = ListedCheckpoints(parts=run.config.record.parts, rounds=rounds)
    return train_again(run, data, replace(run.config, record=record), label)


def reproduces_training(run: TrainedRun) -> bool:
    """Return whether training again on the run's own samples gives its models.

    The rounds up to the first checkpoint, by default a ninth of all, stand for the
    rest. A run without checkpoints is repeated entirely.
    """
    checkpoints = {} if run.record is None else run.record.checkpoints
    rounds = min(checkpoints, default=run.config.rounds)
    config = with_fixed_lr_schedule(run.config)
    config = replace(config, rounds=rounds, record=_NO_RECORD)
    again = train_again(run, run.data, config, "checking that training repeats")
    return again.state.params.equal(checkpoints.get(rounds, run.state.params))


def repeat_on_twin(
    outcome: Outcome, twin: TrainedRun, replacements: Replacements
) -> Outcome:
    """Apply an outcome's protocol to the twin of its run."""
    if outcome.data is not outcome.run.data:  # the request changed a table's statistics
        twin = replace(twin, data=replacements.applied_to(outcome.data))
    return repeat_protocol(outcome, twin)


def repeat_protocol(outcome: Outcome, run: TrainedRun) -> Outcome:
    """Apply an outcome's protocol to a run that has a table as the outcome has it."""
    applied = RepeatableRequest(
        request=outcome.request,
        protocol=outcome.protocol,
        chosen=outcome.chosen,
        statistics=None,
        branch=outcome.branch,
        origin=None,
    )
    return repeat_request(
        replace(run, ledger=outcome.run.ledger), applied, outcome.attempt
    )


def ledger_for_repetition(
    run: TrainedRun, request: ResolvedRequest, protocol: UnlearningProtocol, key: str
) -> PrivacyLedger:
    """Return a copy of the run's ledger that draws the noise of an attempt's key."""
    ledger = run.ledger.fork()
    if key:
        ledger.attempt = replace(identify_attempt(run, request, protocol), key=key)
    return ledger


def repeat_request(run: TrainedRun, applied: RepeatableRequest, key: str) -> Outcome:
    """Execute a request with its earlier choices, and the noise of an attempt's key."""
    request, protocol = applied.request, applied.protocol
    ledger = ledger_for_repetition(run, request, protocol, key)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)  # about an unused certificate
        outcome = carried_out_again(
            replace(run, folder=None),
            request,
            protocol,
            ledger,
            statistics=applied.statistics,
            chosen=applied.chosen,
            branch=applied.branch,
        )
    return replace(outcome, attempt=key)
