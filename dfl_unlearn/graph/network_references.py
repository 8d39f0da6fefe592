"""The networks with which the verifier compares an outcome."""

from dataclasses import replace

from dfl_unlearn._core.progress import counted
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.engine.blas_threads import limited_threads
from dfl_unlearn.engine.config import ExecutionConfig, SimulationConfig
from dfl_unlearn.engine.failures.plan import FaultPlan
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.graph.at_peer import refit_last_layers
from dfl_unlearn.graph.methods.graph_editor import GraphEditor
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.simulator import continue_training, retrain
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.protocols.at_peer.hyperparameters import AtPeerFields
from dfl_unlearn.unlearning.protocols.fast_retrain import FastRetrain
from dfl_unlearn.unlearning.protocols.fine_tune import FineTune
from dfl_unlearn.unlearning.protocols.newton.newton_fisher import NewtonFisher
from dfl_unlearn.unlearning.requests.correction_dilution import mix_once
from dfl_unlearn.unlearning.requests.recovery_learning_rates import (
    Rate,
    with_learning_rate,
)


def retrained_networks(run: TrainedRun, count: int, seed: int) -> list[TrainedRun]:
    """Train a run's peers from scratch on its data and graph, with new seeds."""
    seeds = RngTree(seed).numpy("audit").integers(2**31, size=count).tolist()
    return [
        retrain(
            run,
            run.data,
            seed_offset=each - run.config.public_seed,
            execution=ExecutionConfig(),
            curve=False,
        )
        for each in counted(seeds, "retraining", "references")
    ]


def processed_network(run: TrainedRun, protocol: object) -> TrainedRun:
    """Apply a protocol with an empty forget set; see ``Forgotten.processed``."""
    if isinstance(protocol, FineTune):
        assert protocol.rounds is not None  # the outcome has chosen them
        return _trained_further(run, protocol.rounds, protocol.learning_rate)
    if isinstance(protocol, FastRetrain | NewtonFisher):
        return _solved(run, protocol)
    if not isinstance(protocol, AtPeerFields):
        return run
    if isinstance(protocol.method, GraphEditor):
        models, _ = refit_last_layers(run, protocol.method)
        run = replace(run, state=replace(run.state, params=models), personal={})
    if not protocol.gossip_rounds:
        return run
    run = replace(run, state=PeerState(params=run.state.params, round=run.state.round))
    if protocol.gossip_after == "train":
        return _trained_further(run, protocol.gossip_rounds, "last")
    for _ in range(protocol.gossip_rounds):
        run = replace(run, state=mix_once(run, run.state))
    return run


def _solved(run: TrainedRun, protocol: FastRetrain | NewtonFisher) -> TrainedRun:
    """Run a protocol's solver on all of the run's nodes, without spending budget."""
    requester = int(run.data.retained.argmax())
    # A request for a test sample has a requester, and removes no training sample.
    request = ResolvedRequest(
        kind="samples",
        peers=(requester,),
        items=((),),
        test_items=(0,),
        request_id="reference",
    )
    config = replace(
        run.config, faults=FaultPlan(), privacy_budget=SimulationConfig().privacy_budget
    )
    trial = replace(run, config=config, ledger=PrivacyLedger(), folder=None)
    with limited_threads(config.threads):
        state = protocol.unlearn(trial, request, run.rng).state
    return replace(run, state=state, personal={})


def _trained_further(run: TrainedRun, rounds: int, rate: Rate) -> TrainedRun:
    trial = with_learning_rate(
        replace(run, ledger=run.ledger.fork()), run.data, rounds, rate
    )
    state, _ = continue_training(trial, run.data, trial.state, rounds)
    return replace(run, state=state)
