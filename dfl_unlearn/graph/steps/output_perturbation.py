"""Certified release of a linear GNN that is close to the retrained model.

The unlearned model is compared with one retrained to the minimum, both released with
the same noise. The papers compare a noised model with a noise-free one, for which no
finite epsilon holds.
"""

from dataclasses import dataclass

from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn.accounting.certificate import Assumption, Certificate, certify
from dfl_unlearn.accounting.certified_release import Guarantee, release
from dfl_unlearn.accounting.gaussian import gaussian_noise_std
from dfl_unlearn.accounting.references import NOT_FINITE
from dfl_unlearn.engine.rejected_attempts import HINDSIGHT
from dfl_unlearn.errors import InvalidPrivacyParameterError, ResidualExceedsCapError
from dfl_unlearn.graph.forget import GraphTask
from dfl_unlearn.graph.steps.influence_step import distance_to_minimizer_bound
from dfl_unlearn.rng import RngTree


@dataclass(frozen=True, kw_only=True)
class Claim:
    """The guarantee requested for a release.

    Attributes:
        epsilon: > 0.
        delta: In (0, 1).
        cap: Public bound on the distance to the retrained model; the noise is
            calibrated to it, never to a measured value.
    """

    epsilon: float = 1.0
    delta: float = 1e-5
    cap: float = 0.1

    def __post_init__(self) -> None:
        """Check the fields."""
        wrong = InvalidPrivacyParameterError
        validate.number(epsilon=self.epsilon, above=0, error=wrong)
        validate.number(delta=self.delta, above=0, below=1, error=wrong)
        validate.number(cap=self.cap, above=0, error=wrong)


def add_noise_and_certify(
    name: str, claim: Claim, task: GraphTask, params: Tensor, rng: RngTree
) -> tuple[Tensor, Certificate, dict[str, float | str]]:
    """Add noise to float64 ``params``, commit the ledger entry and certify it.

    Returns the noised parameters, the certificate, and measured values, which must not
    leave the owner of the graph.
    """
    distance = distance_to_minimizer_bound(task, params)
    if not distance <= claim.cap:
        raise ResidualExceedsCapError(
            "cap: must be at least the distance to the retrained model, got "
            f"{claim.cap:g}, which could not be shown; nothing was released. Use "
            "InfluenceStep(gradient='full') and more steps, or fix a larger cap for "
            f"all requests in advance; {HINDSIGHT}",
            evidence=f"the bound on the distance is {distance:.4g}",
        )
    noise_std = gaussian_noise_std(claim.epsilon, claim.delta, claim.cap)
    assumptions = [
        Assumption(
            name="strong convexity (lambda)",
            value=task.model.l2,
            source="proven",
            note="a linear GNN with cross-entropy and an l2 term",
        ),
        Assumption(
            name="distance cap",
            value=claim.cap,
            source="set",
            note="public; the noise is calibrated to it and to nothing measured",
        ),
        measured_distance_assumption(distance),
        *task.conditions,
    ]
    request = task.request
    statement = certify(
        method=name,
        request_id=request.request_id,
        group_size=task.delta.size,
        scope="release",
        epsilon=claim.epsilon,
        delta=claim.delta,
        sensitivity=claim.cap,
        bound="capped",
        noise_std=noise_std,
        accountant="exact_gaussian",
        assumptions=assumptions,
        observers=("public",),
        exposure=("the original model, if it was released",),
        reference="the minimizer on the retain set plus the same noise",
        notes=(
            NOT_FINITE,
            "the identity of the removed nodes, edges and features is treated as "
            "public",
        ),
        adaptive=request.adaptive,
    )
    guarantee = Guarantee(statement=statement, owners=(f"peer:{task.peer}",))
    noised, certificate = release(params, guarantee, task.ledger, rng)
    task.ledger.commit(request.request_id)
    return noised, certificate, {"distance_bound": distance, "noise_std": noise_std}


def measured_distance_assumption(distance: float) -> Assumption:
    """Return the measured assumption of the guarantee; certificates omit it."""
    return Assumption(
        name="distance to the retrained minimum",
        value=distance,
        source="measured",
        note="norm of the retain gradient divided by lambda, in float64; at most the "
        "cap",
    )
