"""One case of ``compare_protocols.py``: train, retrain twice, unlearn and evaluate.

A case is one forget set on one topology. Its seed determines all randomness.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import method_recipes
import torch
from forget_sets import SETTINGS, forget_set
from method_recipes import with_batches

from dfl_unlearn import (
    FastRetrain,
    ForgetRequest,
    NewtonFisher,
    OneShotNewton,
    PeerData,
    RrDu,
    SimulationConfig,
    load_topology,
    simulate,
    unlearn,
)
from dfl_unlearn.accounting.calibrate import noise_multiplier_for
from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.engine.record.plan import RecordPlan
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.engine.trainers.dp_gossip import DpGossip
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.evaluation.evaluate_outcome import EvaluationView
from dfl_unlearn.evaluation.method_comparison import Line, measure
from dfl_unlearn.evaluation.metrics import measures, metrics
from dfl_unlearn.experiment.run_unlearning import planned
from dfl_unlearn.models.zoo import models
from dfl_unlearn.unlearning.contracts import Outcome, UnlearningProtocol
from dfl_unlearn.unlearning.methods.original import Original
from dfl_unlearn.unlearning.protocols.at_peer.protocol import AtPeer
from dfl_unlearn.unlearning.protocols.baselines.certified_removal import (
    CertifiedRemoval,
)
from dfl_unlearn.unlearning.protocols.baselines.dp_gossip import DpGossipBaseline
from dfl_unlearn.unlearning.protocols.baselines.fed_eraser import FedEraser
from dfl_unlearn.unlearning.protocols.baselines.fed_recovery import FedRecovery
from dfl_unlearn.unlearning.protocols.baselines.langevin import Langevin
from dfl_unlearn.unlearning.protocols.baselines.projected_ascent import ProjectedAscent
from dfl_unlearn.unlearning.protocols.fine_tune import FineTune
from dfl_unlearn.unlearning.protocols.retrain import Retrain

DATA = "digits"
ALONE = AtPeer(method="retrain")
"""The requester retrains locally, without its neighbours."""
TUNED = "tuned on an MLP against its retrained model"
NOT_ONES = ("original", "retrain")
"""Local methods excluded here: a control, and one that is listed separately."""


@dataclass(frozen=True, kw_only=True)
class Case:
    """One original run and one forget set.

    Attributes:
        forget: Forget set, a key of ``forget_sets.SETTINGS``.
        topology: ``server``, ``ring``, or ``random-regular`` of degree 4.
        seed: Seed of the partition, topology, training and forget set.
        peers: Number of peers.
        alpha: Dirichlet concentration of their classes.
        min_per_peer: Minimum number of samples per peer.
        l2: Strong convexity of the softmax regression.
        rounds: Training rounds, with learning rate ``rate`` and ``batch_size``.
        epsilon: Epsilon of every certified release.
        delta: Delta of every certified release.
        cap: Public bound of newton-fisher on the distance to the exact minimizer.
        damping: Damping of the diagonal Fisher information.
        descent_rounds: Full-batch rounds of descent-to-delete.
        descent_rate: Learning rate of descent-to-delete.
        descent_cap: Public bound on the distance of all peers to their fixed point.
        tune_rounds: Rounds of uncertified fine-tuning; ten times as many for ``long``.
        recovery_rounds: Rounds after fed-recovery and projected-ascent; more than their
            defaults, since a round is a single step here.
        mixing_rounds: Rounds of averaging after a local method.
        dp_rounds: Rounds of private training at ``epsilon`` per sample, with sampling
            rate ``dp_share``, clipping norm ``dp_clip`` and learning rate ``dp_rate``.
        langevin_noise: Noise multiplier of the training that ``langevin`` continues.
            ``langevin_clip`` clips no gradient, and ``langevin_rate`` is contractive.
        methods: Names of local methods; () is all that are registered.
    """

    forget: str
    topology: str
    seed: int
    peers: int = 16
    alpha: float = 0.5
    min_per_peer: int = 30
    l2: float = 0.1
    rounds: int = 300
    rate: float = 0.3
    batch_size: int = 32
    epsilon: float = 1.0
    delta: float = 1e-5
    cap: float = 1e-3
    damping: float = 0.1
    descent_rounds: int = 800
    descent_rate: float = 0.1
    descent_cap: float = 0.01
    tune_rounds: int = 10
    recovery_rounds: int = 30
    mixing_rounds: int = 3
    dp_rounds: int = 150
    dp_share: float = 0.05
    dp_clip: float = 1.0
    dp_rate: float = 0.3
    langevin_noise: float = 1.0
    langevin_clip: float = 11.5
    langevin_rate: float = 0.06
    methods: tuple[str, ...] = ()

    @property
    def setting(self) -> str:
        """The name of the setting in tables."""
        return f"{self.forget}, {self.topology}"

    @property
    def requester(self) -> int:
        """The peer that owns the forget set."""
        return self.seed % self.peers


@metrics.register("test-accuracy-worst")
@measures(set="test", worlds=("after",), default=False)
def test_accuracy_worst(view: EvaluationView) -> torch.Tensor:
    """Lowest test accuracy of any peer."""
    return metrics.get("test-accuracy-kept")(view).min()


@metrics.register("retain-accuracy-worst")
@measures(set="retain", worlds=("after",), default=False)
def retain_accuracy_worst(view: EvaluationView) -> torch.Tensor:
    """Lowest retain accuracy of any peer."""
    return metrics.get("retain-accuracy")(view).min()


@metrics.register("forget-accuracy-most")
@measures(set="forget", worlds=("after",), default=False)
def forget_accuracy_most(view: EvaluationView) -> torch.Tensor:
    """Highest forget accuracy of any peer."""
    return metrics.get("forget-accuracy")(view).max()


METRICS = (
    "mia-loss-auc",
    "test-accuracy-worst",
    "retain-accuracy-worst",
    "forget-accuracy-most",
    "cost-messages",
    "cost-payload-bytes",
)
"""Metrics in addition to the standard ones of ``evaluation.method_comparison``."""


def lines(case: Case) -> Iterator[tuple[str, Line | DflUnlearnError]]:
    """Train, then yield each control's and protocol's name and record or error."""
    local, tuned = local_methods(case)
    run, request = trained(
        case, RecordPlan.for_protocols(RrDu, FedEraser, ALONE, *local.values())
    )
    retrained = unlearn(run, request, Retrain())
    reference = retrained.reference
    assert reference is not None

    def line(name: str, outcome: Outcome, note: str = "") -> Line:
        return measure(
            outcome,
            setting=case.setting,
            method=name,
            seed=case.seed,
            metrics=METRICS,
            note=note,
        )

    yield "retrain", line("retrain", retrained)
    starts = {"original": (run, AtPeer(method=Original()))}
    starts["retrain-2"] = run, Retrain(coupled=False, seed_offset=1)
    starts |= protocols_of(case, run)
    starts |= {name: (run, protocol) for name, protocol in local.items()}
    protocols = [protocol for _, protocol in starts.values()]
    for name, (start, protocol) in starts.items():
        try:
            outcome = unlearn(
                planned(start, protocols), request, protocol, reference=reference
            )
            note = TUNED if name in tuned else ""
            if start.config.private is not None:
                note = "own training"
            yield name, line(name, outcome, note)
        except DflUnlearnError as error:
            yield name, error


def trained(case: Case, plan: RecordPlan) -> tuple[TrainedRun, ForgetRequest]:
    """Return the original run and the forget request."""
    plain = PeerData.load(
        DATA,
        peers=case.peers,
        partition="dirichlet",
        alpha=case.alpha,
        min_per_peer=case.min_per_peer,
        seed=case.seed,
    )
    data, request = forget_set(case.forget, plain, peer=case.requester, seed=case.seed)
    model = models.build(
        "logistic",
        input_shape=tuple(data.store.inputs.shape[1:]),
        num_classes=data.num_classes,
        l2=case.l2,
    )
    options = (
        {"degree": 4, "seed": case.seed} if case.topology == "random-regular" else {}
    )
    config = SimulationConfig(
        rounds=case.rounds,
        seed=case.seed,
        evaluate_every=0,
        record=replace(plan, every=max(1, case.rounds // 20)),
        local=LocalSteps(
            batch_size=case.batch_size,
            learning_rate=case.rate,
            lr_schedule="cosine",
        ),
    )
    topology = load_topology(case.topology, n=case.peers, **options)
    return simulate(topology, data, model, config), request


def protocols_of(
    case: Case, run: TrainedRun
) -> dict[str, tuple[TrainedRun, UnlearningProtocol]]:
    """Return each protocol and baseline with the run that it starts from."""
    claim: dict[str, Any] = {"epsilon": case.epsilon, "delta": case.delta}
    # The proof of descent-to-delete requires this training configuration.
    descending = TrainedRun.from_states(
        run.topology,
        run.data,
        run.model,
        run.state.params,
        SimulationConfig(
            seed=case.seed,
            trainer=DSgd(form="cta"),
            local=LocalSteps(batch_size=None, learning_rate=case.descent_rate),
        ),
    )
    return {
        "newton-fisher": (run, NewtonFisher(residual_cap=case.cap, **claim)),
        "newton-fisher, diagonal": (
            run,
            NewtonFisher(
                residual_cap=case.cap,
                curvature="diag_fisher",
                damping=case.damping,
                assume_stationary=True,
                **claim,
            ),
        ),
        "one-shot-newton": (run, OneShotNewton(**claim)),
        "fast-retrain": (run, FastRetrain()),
        "rr-du": (run, RrDu(**claim)),
        "fine-tune": (run, FineTune(rounds=case.tune_rounds)),
        "fine-tune, last rate": (
            run,
            FineTune(rounds=case.tune_rounds, learning_rate="last"),
        ),
        "fine-tune, long": (run, FineTune(rounds=10 * case.tune_rounds)),
        "fine-tune, epsilon": (
            descending,
            FineTune(
                rounds=case.descent_rounds, residual_cap=case.descent_cap, **claim
            ),
        ),
        "dp-gossip": (private(case, run), DpGossipBaseline(delta=case.delta)),
        "langevin": (noisy_descent(case, run), Langevin(**claim)),
        "certified-removal": (run, CertifiedRemoval(**claim)),
        "fed-eraser": (run, FedEraser()),
        "fed-recovery": (run, FedRecovery(recovery_rounds=case.recovery_rounds)),
        "projected-ascent": (
            run,
            ProjectedAscent(recovery_rounds=case.recovery_rounds),
        ),
        "at-peer retrain": (run, replace(ALONE, gossip_rounds=case.mixing_rounds)),
    }


def private(case: Case, run: TrainedRun) -> TrainedRun:
    """Return a run trained with sample-level differential privacy."""
    noise = noise_multiplier_for(
        case.epsilon, case.delta, case.dp_share, case.dp_rounds
    )
    config = SimulationConfig(
        rounds=case.dp_rounds,
        seed=case.seed,
        evaluate_every=0,
        trainer=DpGossip(
            clip_norm=case.dp_clip, noise_multiplier=noise, rate=case.dp_share
        ),
        local=LocalSteps(learning_rate=case.dp_rate, lr_schedule="cosine"),
    )
    return simulate(run.topology, run.data, run.model, config)


def noisy_descent(case: Case, run: TrainedRun) -> TrainedRun:
    """Return a run whose noisy training is provably contractive."""
    config = SimulationConfig(
        rounds=case.dp_rounds,
        seed=case.seed,
        evaluate_every=0,
        trainer=DpGossip(
            clip_norm=case.langevin_clip, noise_multiplier=case.langevin_noise, rate=1.0
        ),
        local=LocalSteps(learning_rate=case.langevin_rate),
    )
    return simulate(run.topology, run.data, run.model, config)


def local_methods(case: Case) -> tuple[dict[str, AtPeer], frozenset[str]]:
    """Return the local methods by their names in tables, and the tuned names."""
    recipes = method_recipes.of(DATA, tuple(SETTINGS))
    every = recipes.methods(case.forget, network=True)
    chosen = {
        f"at-peer {name}": AtPeer(
            method=with_batches(method, case.batch_size),
            gossip_rounds=case.mixing_rounds,
        )
        for name, method in every.items()
        if name not in NOT_ONES and name in (case.methods or every)
    }
    tuned = recipes.oracle_tuned(case.forget, network=True)
    return chosen, frozenset(f"at-peer {name}" for name in tuned)
