"""Certified updates of linear GNNs trained with objective perturbation.

The guarantee and its condition are those of
``unlearning.certificates.objective_perturbation``.
"""

import time
from collections.abc import Callable
from dataclasses import replace

from torch import Tensor

from dfl_unlearn.accounting.certificate import Certificate, certify
from dfl_unlearn.accounting.certificate_evidence import Evidence
from dfl_unlearn.accounting.certified_release import Guarantee, release
from dfl_unlearn.accounting.mechanisms import GaussianMechanism
from dfl_unlearn.accounting.noise.clip_and_add_noise import simulated_unit_noise
from dfl_unlearn.errors import MissingInputError, UnsupportedModelError
from dfl_unlearn.graph.forget import GraphTask
from dfl_unlearn.graph.networks.logistic import (
    Logistic,
    OneVsRestObjective,
    weight_matrix,
)
from dfl_unlearn.graph.networks.ridge import params_with_head
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.certificates.objective_perturbation import HiddenGradient
from dfl_unlearn.unlearning.cost import Cost
from dfl_unlearn.unlearning.single_model.interface import LocalOutcome

__all__ = ["FirstStep", "HiddenGradient", "update_until_certified"]

_CLOSING = 10  # steps allowed beyond most_steps, to go well below the bound

FirstStep = Callable[
    [OneVsRestObjective, OneVsRestObjective, Tensor], tuple[Tensor, int]
]
"""Maps (original objective, retain objective, weights) to (step, Hessian products)."""


def update_until_certified(
    name: str,
    claim: HiddenGradient,
    task: GraphTask,
    first: FirstStep,
    rng: RngTree,
) -> LocalOutcome:
    """Take a method's step, then Newton steps until the guarantee holds.

    The outcome holds the noise as personal state, and has no certificate if training
    used no noise.
    """
    began = time.perf_counter()
    recipe = task.recipe
    if not isinstance(recipe, Logistic):
        raise UnsupportedModelError(
            f"recipe: must be Logistic for {name} on a linear GNN, got "
            f"{type(recipe).__name__}; train it with recipe=Logistic()"
        )
    if "noise" not in task.companions:
        raise MissingInputError(
            f"task: must have the training noise for {name}, got none: another method "
            "has changed the model since; train it again"
        )
    noise, model = task.companions["noise"], task.network.on(task.after)
    old, new = (
        OneVsRestObjective.of(network, network.graph.train, recipe.penalty, noise)
        for network in (task.network, model)
    )
    weights = weight_matrix(task.network, task.params)
    cap = claim.cap(recipe.noise_std)
    certificate = evidence = None
    if cap > 0:
        # Under this noise the weights are the exact minimizer. The step thus excludes
        # the previous update's residual and depends only on released weights.
        old = replace(old, noise=noise - old.gradient(weights))
        noise = _sample_release_noise(task, recipe.noise_std, cap, noise, rng)
        new = replace(new, noise=noise)
    move, products = first(old, new, weights)
    steps = 1
    if cap > 0:
        gradient = new.gradient(weights)
        weights, gradient = new.backtrack(weights, move, float(gradient.norm()))
    else:
        weights = weights + move
        gradient = new.gradient(weights)
    left = float(gradient.norm())
    allowed = claim.left_over(cap)
    while left > allowed / 100 > 0:
        if steps >= claim.most_steps + (_CLOSING if left <= cap else 0):
            break
        move, more = new.step(weights, gradient)
        weights, gradient = new.backtrack(weights, move, left)
        left, steps, products = float(gradient.norm()), steps + 1, products + more
    if cap > 0:
        if not left <= allowed:
            raise claim.missed(allowed, f"a residual gradient of {left:.3g} remained")
        certificate, evidence = _record_and_certify(
            name, claim, task, recipe.noise_std, gradient, rng
        )
    return LocalOutcome(
        params=params_with_head(model, weights.numpy()),
        certificate=certificate,
        cost=Cost(
            sample_gradients=2 * (steps + products) * len(new.rows),
            solver_iterations=products,
            trainable_parameters=task.model.size,
            wall_seconds=time.perf_counter() - began,
        ),
        personal={**task.companions, "noise": noise},
        info={"steps": float(steps), "gradient_left": left, "gradient_cap": cap},
        notes=() if cap > 0 else ("no certificate: training used no noise",),
        evidence=evidence,
    )


def _sample_release_noise(
    task: GraphTask, noise_std: float, cap: float, like: Tensor, rng: RngTree
) -> Tensor:
    """Sample the noise of the next release, in the shape and dtype of ``like``.

    The ledger entry is written only once the steps suffice, since nothing can be
    released before. A fork of the ledger keys the noise and rejects a release that
    exceeds the budget.
    """
    entry = task.ledger.fork().charge(
        task.request.request_id,
        f"peer:{task.peer}",
        ("public",),
        GaussianMechanism(noise_std=noise_std, sensitivity=cap),
        scope="release",
    )
    return (noise_std * simulated_unit_noise(entry, tuple(like.shape), rng)).to(like)


def _record_and_certify(
    name: str,
    claim: HiddenGradient,
    task: GraphTask,
    noise_std: float,
    gradient: Tensor,
    rng: RngTree,
) -> tuple[Certificate, Evidence]:
    """Release what the weights reveal: the noise minus the residual ``gradient``."""
    cap, request = claim.cap(noise_std), task.request
    assumptions = [
        *claim.assumptions(noise_std, float(gradient.norm())),
        *task.conditions,
    ]
    statement = certify(
        method=name,
        request_id=request.request_id,
        group_size=task.delta.size,
        scope="release",
        epsilon=claim.epsilon,
        delta=claim.delta,
        sensitivity=cap,
        bound="capped",
        noise_std=noise_std,
        accountant="exact_gaussian",
        assumptions=assumptions,
        observers=("public",),
        exposure=("the original model, if it was released",),
        reference="retraining to the minimum under fresh noise",
        notes=(
            "the identity of the removed nodes, edges and features is treated as "
            "public",
        ),
        adaptive=request.adaptive,
    )
    guarantee = Guarantee(statement=statement, owners=(f"peer:{task.peer}",))
    _, certificate = release(-gradient, guarantee, task.ledger, rng)
    task.ledger.commit(request.request_id)
    return certificate, Evidence.of(name, request.request_id, assumptions)
