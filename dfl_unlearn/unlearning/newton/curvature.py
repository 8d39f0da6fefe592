"""Curvature options of the Newton/Fisher correction of the mean model.

============================  ====================================================
``curvature``                 estimate of the Hessian of the retain-set objective
============================  ====================================================
``exact_cg``                  exact, by conjugate gradients on exact products
``lissa``                     a Neumann series over random samples
``diag_fisher``               diagonal of the Fisher information
``empirical_fisher``          the same with the observed labels
``block``                     a dense block of the Fisher information per layer
``kfac``                      a Kronecker product per layer
``full_empirical_fisher``     the full empirical Fisher information
``local``                     the Hessian on the requester's local retain set
============================  ====================================================

All add l2 and ``damping`` to the diagonal. Only ``exact_cg`` has an error bound. A
convex model needs none, since the gradient at the corrected model bounds the distance
however the model was found (``docs/derivations.md`` D4). In that case a line search
keeps poor estimates from diverging, and steps continue until ``residual_cap`` is met or
``newton_steps_max`` is reached. Otherwise ``newton_steps`` steps are taken without a
line search, and the certificate is heuristic. With the default hyperparameters,
``path`` takes cheaper steps instead.
"""

from dfl_unlearn._base.assumption import Assumption
from dfl_unlearn.curvature.blocks import check_blocks, layer_blocks, whole_block
from dfl_unlearn.curvature.kfac import check_kfac
from dfl_unlearn.curvature.samples import check_labels
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.unlearning.newton.fields import NewtonFields


def check_curvature(
    protocol: NewtonFields, run: TrainedRun, request: ForgetRequest
) -> None:
    """Reject a model or request for which the curvature is not defined."""
    how, model = protocol.curvature, run.model
    if how == "kfac":
        check_kfac(model)
    elif how == "block":
        check_labels(model, "model")
        check_blocks(layer_blocks(model))
    elif how == "full_empirical_fisher":
        check_blocks(whole_block(model))
    elif how == "local" and not run.data.without(request).retained[request.requester]:
        raise UnsupportedRequestError(
            "curvature: must not be 'local' for a requester that retains no samples, "
            f"got peer {request.requester}; use 'exact_cg' or 'diag_fisher'"
        )


def curvature_claim(protocol: NewtonFields, *, bounded: bool) -> list[Assumption]:
    """Return the assumptions added by an approximate curvature."""
    if protocol.curvature == "exact_cg":
        return []
    exact = protocol.curvature in ("lissa", "local")  # true Hessians, of other samples
    value = f"{protocol.curvature}, damping {protocol.damping:g}"
    if protocol.sparsify is not None:
        value += f", {protocol.sparsify:g} of it kept"
    if bounded:
        return [
            Assumption(
                name="curvature",
                value=value,
                source="set",
                note="its error relative to the Hessian is not bounded and need not "
                "be: the distance is measured after the correction",
            )
        ]
    return [
        Assumption(
            name="curvature error" if exact else "Fisher error",
            value=value,
            source="estimated",
            note="the difference between the requester's Hessian and the global one "
            "is not bounded"
            if protocol.curvature == "local"
            else "its error relative to the Hessian is not bounded",
        )
    ]
