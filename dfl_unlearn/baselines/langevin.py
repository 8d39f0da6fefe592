r"""Langevin rounds: private training goes on without the rows, and epsilon falls.

With full batches the stack of all models takes the steps
:math:`X \leftarrow W (X - \eta \nabla F(X) + \text{noise})`. On a convex model they
contract, so that later noise hides what earlier rounds took from the rows: from whoever
sees the last models only (``docs/derivations.md`` D24).

References:
    Chien, Wang, Chen and Li (2024), Langevin unlearning [abstract] (the idea, for one
    model; the bound here is derived on its own).
"""

import math
from dataclasses import dataclass

import numpy as np

from dfl_unlearn._base.assumption import Assumption
from dfl_unlearn.accounting.bounds.langevin import langevin_shift
from dfl_unlearn.accounting.certificate import Certificate, certify
from dfl_unlearn.accounting.gaussian import gaussian_epsilon
from dfl_unlearn.baselines.dp_gossip_claim import (
    group_cost,
    owner_sizes,
    private_assumptions,
)
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.messages.clock import samples_each
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.engine.simulator import continue_training
from dfl_unlearn.engine.trainers.dp_gossip import DpGossip
from dfl_unlearn.errors import SensitivityUnprovenError
from dfl_unlearn.unlearning.contracts import Cost, Outcome, UnlearningProtocol


@dataclass(frozen=True, kw_only=True)
class LangevinBound:
    """The constants of the claim; all are public.

    Attributes:
        smoothness: Of every peer's objective, l2 included.
        contraction: Lipschitz constant of a round on the retained rows.
        noise_std: The least noise that a peer adds to a parameter in a round.
        contracted: The shift that this noise has to hide, by contraction.
        composed: The same by adding up all rounds of training; it can be the smaller
            one where owners store fewer rows than others, and so add more noise.
    """

    smoothness: Assumption
    contraction: float
    noise_std: float
    contracted: float
    composed: float

    @classmethod
    def of(
        cls, run: TrainedRun, request: ForgetRequest, rounds: int
    ) -> "LangevinBound":
        """Return the constants of a private run; refuse one that may not contract."""
        trainer, local = run.config.trainer, run.config.local
        assert isinstance(trainer, DpGossip)
        _check_rounds(run, trainer)
        smoothness, rate = _smoothness(run, trainer), local.learning_rate
        decay = run.model.l2 + local.weight_decay
        largest = 2 / (float(smoothness.value) + local.weight_decay + decay)
        if rate > largest:
            raise _unproven(
                f"learning_rate={rate:g}", f"a rate of at most {0.999 * largest:.4g}"
            )
        contraction = math.nextafter(1 - rate * decay, 1.0)
        stored, gone = run.data.sizes, owner_sizes(run, request)
        step, trained = rate * trainer.clip_norm, run.state.round
        push = step * math.hypot(*(m / stored[i] for i, m in gone.items()))
        least = step / int(stored.max())
        return cls(
            smoothness=smoothness,
            contraction=contraction,
            noise_std=least * trainer.noise_multiplier,
            contracted=langevin_shift(
                contraction=contraction, push=push, trained=trained, further=rounds
            ),
            composed=least * math.hypot(*gone.values()) * trained**0.5 * (1 + 1e-12),
        )


def after_langevin_rounds(
    protocol: UnlearningProtocol,
    run: TrainedRun,
    request: ForgetRequest,
    *,
    rounds: int,
    delta: float,
) -> Outcome:
    """Return the state after more private rounds, which the ledger is charged with."""
    certificate = _certificate(run, request, rounds, delta)
    data, transport = run.data.without(request), run.transport()
    # As for every release, the noise goes by the request's id beside the attempt's key.
    draws = run.rng.child(request.request_id) if run.ledger.attempt else run.rng
    drawing = run.replaced(rng=draws)
    state, gradients = continue_training(drawing, data, run.state, rounds)
    each = samples_each(data, run.config)
    for _ in range(rounds):
        transport.work(each)
        transport.exchange("training", run.model.size * state.params.element_size())
    return Outcome(
        run=run,
        request=request,
        protocol=protocol,
        state=state,
        certificate=certificate,
        cost=Cost(rounds=rounds, sample_gradients=gradients),
        ledger=run.ledger,
        messages=transport.log,
    )


def _certificate(
    run: TrainedRun, request: ForgetRequest, rounds: int, delta: float
) -> Certificate:
    trainer, bound = run.config.trainer, LangevinBound.of(run, request, rounds)
    assert isinstance(trainer, DpGossip)
    shift, gone = min(bound.contracted, bound.composed), owner_sizes(run, request)
    of_messages = group_cost(run, request).to_epsilon(delta).epsilon
    # An epsilon of 0 would read as retraining.
    epsilon = max(gaussian_epsilon(shift / bound.noise_std * (1 + 1e-9), delta), 1e-6)
    return certify(
        method="dp-gossip",
        request_id=request.request_id,
        group_size=sum(gone.values()),
        scope="joint",
        epsilon=epsilon,
        delta=delta,
        sensitivity=shift,
        bound="trajectory",
        noise_std=bound.noise_std,
        accountant="exact_gaussian",
        assumptions=[
            *private_assumptions(trainer, run.state.round + rounds),
            bound.smoothness,
            Assumption(
                name="contraction of a round (c)",
                value=bound.contraction,
                source="proven",
                note="1 - rate * lambda: full batches of a loss that is convex also "
                "when clipped, a rate of at most 2 / (beta + lambda), and doubly "
                "stochastic mixing after the noise",
            ),
            Assumption(
                name="rounds without the rows (K)",
                value=rounds,
                source="set",
                note="fixed in advance, with the noise of training",
            ),
            *run.conditions(request),
        ],
        observers=("public",),
        exposure=(
            "whoever sees messages or earlier models, as every peer does, or the "
            "result of another attempt on the same rows, has the guarantee of training "
            f"alone: epsilon {1.001 * of_messages:.4g} at this delta",
            "attempts on other rows go on training on these, and are not covered",
            "losses, gradient norms and accuracies that the simulator writes down "
            "carry no noise; nobody in the network sees them",
        ),
        notes=(
            f"compares with {run.state.round + rounds} rounds of the same training on "
            "the retained rows, every peer dividing by the rows it stored",
            "the retained rows pay for the further rounds: account * of the ledger",
            "epsilon says how many records go: group_size is not hidden",
        ),
        adaptive=request.adaptive,
    )


def _check_rounds(run: TrainedRun, trainer: DpGossip) -> None:
    """Refuse rounds that are not all the same map, with noise at every peer."""
    config, weights = run.config, run.topology.weights
    if not run.keyed:
        raise SensitivityUnprovenError(
            "rounds: must be 0 for a run of version 0.1.0, whose attempts would share "
            "the noise of these rounds, got more; train it again, or set rounds=0"
        )
    sums = np.concatenate([abs(weights).sum(axis=axis) for axis in (0, 1)])
    for wrong, got, needed in (
        (not run.model.convex, "a model that is not convex", "linearized(...)"),
        (trainer.rate != 1, f"trainer.rate={trainer.rate:g}", "rate=1"),
        (trainer.form != "atc", f"trainer.form={trainer.form!r}", "form='atc'"),
        (config.local.rates != "constant", "a changing rate", "a constant one"),
        (config.schedule is not None, "a changing network", "a fixed one"),
        (bool(config.faults), "faults", "none"),
        (not run.averages_by_weights, "local layers", "none"),
        (not run.data.retained.all(), "a peer without rows", "rows at every peer"),
        (sums.max() > 1 + 1e-12, "weights that may expand", "doubly stochastic ones"),
    ):
        if wrong:
            raise _unproven(got, needed)


def _smoothness(run: TrainedRun, trainer: DpGossip) -> Assumption:
    """Return the smoothness of the convex loss whose gradients the clipped ones are."""
    model = run.model
    bias = any(name.endswith("bias") for name in model.segments)
    radius, public = run.data.input_radius(bias=bias)
    if model.jacobian_bound is not None:
        radius = model.jacobian_bound
    elif not public:
        raise _unproven("rows without a public bound", "norm_bound for the data")
    found = model.constants(radius, trainer.clip_norm).get("smoothness")
    if found is None:
        needed = float(model.constants(radius)["gradient_bound"].value)
        raise _unproven(
            f"clip_norm={trainer.clip_norm:g}, which can cut gradients of a softmax",
            f"a clip_norm of at least {1.001 * needed:.4g}",
        )
    return found


def _unproven(got: str, needed: str) -> SensitivityUnprovenError:
    return SensitivityUnprovenError(
        f"rounds: must be 0 unless training is proven to contract, got a run with "
        f"{got}; train with {needed}, or set rounds=0"
    )
