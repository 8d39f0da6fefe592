"""Cost of unlearning: communication, computation, time and privacy budget."""

import math

import torch
from torch import Tensor

from dfl_unlearn.evaluation.evaluation_view import EvaluationView
from dfl_unlearn.evaluation.metrics import measures, metrics


@metrics.register("cost-messages")
@measures(unit="messages", worlds=("after",), direction="lower")
def cost_messages(view: EvaluationView) -> Tensor:
    """Communication cost in messages sent over edges."""
    return _scalar_tensor(view.outcome.cost.messages)


@metrics.register("cost-payload-bytes")
@measures(unit="bytes", worlds=("after",), direction="lower")
def cost_payload_bytes(view: EvaluationView) -> Tensor:
    """Communication cost in bytes, headers included."""
    return _scalar_tensor(view.outcome.cost.payload_bytes)


@metrics.register("cost-gradient-evaluations")
@measures(unit="gradients", worlds=("after",), direction="lower")
def cost_gradient_evaluations(view: EvaluationView) -> Tensor:
    """Per-sample gradient evaluations; a Hessian-vector product counts as two."""
    return _scalar_tensor(view.outcome.cost.gradient_evaluations)


@metrics.register("cost-sample-gradients")
@measures(unit="gradients", worlds=("after",), direction="lower")
def cost_sample_gradients(view: EvaluationView) -> Tensor:
    """Per-sample gradients, with preprocessing, without Hessian-vector products."""
    return _scalar_tensor(view.outcome.cost.sample_gradients)


@metrics.register("cost-steps-forget")
@measures(unit="steps", worlds=("after",), direction="lower")
def cost_steps_forget(view: EvaluationView) -> Tensor:
    """Optimizer steps of a local method on the forget set, summed over its owners."""
    return _scalar_tensor(view.outcome.cost.steps_forget)


@metrics.register("cost-steps-retain")
@measures(unit="steps", worlds=("after",), direction="lower")
def cost_steps_retain(view: EvaluationView) -> Tensor:
    """Optimizer steps of a local method on the retain set, summed over owners."""
    return _scalar_tensor(view.outcome.cost.steps_retain)


@metrics.register("cost-optimizer-floats")
@measures(unit="numbers", worlds=("after",), direction="lower")
def cost_optimizer_floats(view: EvaluationView) -> Tensor:
    """Peak size of an owner's optimizer state, in floats."""
    return _scalar_tensor(view.outcome.cost.optimizer_floats)


@metrics.register("cost-rounds")
@measures(unit="rounds", worlds=("after",), direction="lower")
def cost_rounds(view: EvaluationView) -> Tensor:
    """Gossip rounds of training that the protocol ran."""
    return _scalar_tensor(view.outcome.cost.rounds)


@metrics.register("cost-hops")
@measures(unit="hops", worlds=("after",), direction="lower")
def cost_hops(view: EvaluationView) -> Tensor:
    """Hops of the token in the protocol's random walk."""
    return _scalar_tensor(view.outcome.cost.hops)


# Not a default, so that cases added to a stored sweep have the same rows as the others.
@metrics.register("cost-computing-peers")
@measures(unit="peers", worlds=("after",), default=False, direction="lower")
def cost_computing_peers(view: EvaluationView) -> Tensor:
    """Number of peers that compute on their data; NaN if unknown."""
    peers = view.outcome.cost.computing_peers
    return _scalar_tensor(math.nan if peers is None else peers)


@metrics.register("cost-wall-seconds")
@measures(unit="seconds", worlds=("after",), direction="lower")
def cost_wall_seconds(view: EvaluationView) -> Tensor:
    """Wall-clock time of the protocol, excluding evaluation."""
    return _scalar_tensor(view.outcome.cost.wall_seconds)


@metrics.register("cost-simulated-seconds")
@measures(unit="seconds", worlds=("after",), direction="lower")
def cost_simulated_seconds(view: EvaluationView) -> Tensor:
    """Simulated time of the protocol on the peers' devices and connections."""
    return _scalar_tensor(view.outcome.cost.simulated_seconds)


@metrics.register("epsilon-spent")
@measures(unit="", worlds=("after",))
def epsilon_spent(view: EvaluationView) -> Tensor:
    """The certificate's epsilon, or NaN; without a request, that of training."""
    certificate = view.outcome.certificate
    if certificate is None or certificate.epsilon is None:
        return _scalar_tensor(math.nan)
    return _scalar_tensor(certificate.epsilon)


def _scalar_tensor(value: float) -> Tensor:
    return torch.tensor(value, dtype=torch.float64)
