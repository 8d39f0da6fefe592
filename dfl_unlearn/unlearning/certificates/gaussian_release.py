"""Certificates of one Gaussian release to the public."""

from collections.abc import Sequence
from typing import Any

from dfl_unlearn._core import validate
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.accounting.certificate import Certificate, certify
from dfl_unlearn.accounting.gaussian import gaussian_noise_std
from dfl_unlearn.accounting.noise.clip_and_add_noise import GaussianRelease
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.unlearning.certificates.shared_assumptions import pre_request_exposure


def certify_gaussian(
    run: TrainedRun,
    request: ForgetRequest,
    noise: GaussianRelease,
    *,
    exposure: Sequence[str],
    **fields: Any,
) -> Certificate:
    """Call ``certify``; by default for the final models and a public cap."""
    defaults = {
        "scope": "joint",
        "bound": "capped",
        "group_size": None,
        "adaptive": request.adaptive,
    }
    return certify(
        request_id=request.request_id,
        sensitivity=noise.sensitivity,
        noise_std=noise.noise_std,
        accountant="exact_gaussian",
        observers=("public",),
        exposure=(*pre_request_exposure(run, request), *exposure),
        **defaults | fields,
    )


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
    noise_std = gaussian_noise_std(epsilon, delta, sensitivity)
    return certify_gaussian(
        run,
        request,
        GaussianRelease(sensitivity=sensitivity, noise_std=noise_std),
        method=method,
        epsilon=epsilon,
        delta=delta,
        assumptions=(bound, *run.conditions(request)),
        exposure=("messages before the release are not covered",),
        notes=(f"the reference is {reference}, with the same noise and later steps",),
    )
