"""The certificate of one Gaussian release whose sensitivity the protocol states."""

from dfl_unlearn._core import validate
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.accounting.certificate import Certificate, certify
from dfl_unlearn.accounting.gaussian import gaussian_noise_std
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.unlearning.certificates.shared_assumptions import pre_request_exposure


def certify_output_perturbation(
    run: TrainedRun,
    request: ForgetRequest,
    method: str,
    *,
    epsilon: float,
    delta: float,
    sensitivity: float,
    reference: str,
    proof: str,
) -> Certificate:
    """Return the certificate; see ``ProtocolContext.certify``."""
    validate.number(sensitivity=sensitivity, above=0)
    validate.of_type(str, reference=reference, proof=proof)
    bound = Assumption(
        name="sensitivity",
        value=sensitivity,
        source="proven" if proof else "assumed",
        note=f"stated by {method}: {proof or 'no proof is given'}",
    )
    return certify(
        method=method,
        request_id=request.request_id,
        group_size=None,
        scope="joint",
        epsilon=epsilon,
        delta=delta,
        sensitivity=sensitivity,
        bound="capped",
        noise_std=gaussian_noise_std(epsilon, delta, sensitivity),
        accountant="exact_gaussian",
        assumptions=(bound, *run.conditions(request)),
        observers=("public",),
        exposure=(
            *pre_request_exposure(run, request),
            "messages before the release are not covered",
        ),
        notes=(f"the reference is {reference}, with the same noise and later steps",),
        adaptive=request.adaptive,
    )
