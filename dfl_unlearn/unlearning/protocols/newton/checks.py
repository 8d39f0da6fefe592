"""Checks shared by all Newton/Fisher variants."""

from collections.abc import Iterator
from contextlib import contextmanager

from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.rejected_attempts import HINDSIGHT
from dfl_unlearn.engine.trainers.support import TrainerSupport
from dfl_unlearn.errors import (
    NumericalError,
    ResidualExceedsCapError,
    UnsupportedRequestError,
)
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.certificates.shared_assumptions import (
    check_multiple_peers,
    check_privacy_budget,
)
from dfl_unlearn.unlearning.certificates.simulated_or_secure_noise import (
    reject_secure_after_seeded,
)
from dfl_unlearn.unlearning.protocols.newton.hyperparameters import NewtonFields
from dfl_unlearn.unlearning.protocols.newton.mean_model_variant import MeanModelVariant
from dfl_unlearn.unlearning.protocols.newton.variant_base_class import NewtonVariant
from dfl_unlearn.unlearning.requests.adoption_and_recovery import (
    check_trainer_resumable,
)
from dfl_unlearn.unlearning.requests.participants_under_churn import (
    check_works_without_owner,
)
from dfl_unlearn.unlearning.weight_decay import check_decoupled_decay, decay_as_l2


def check_training_config(protocol: NewtonFields, config: SimulationConfig) -> None:
    """Reject hyperparameters that the training configuration cannot support."""
    if config.faults.unreliable:
        _check_fault_tolerance(protocol, config)
    if protocol.recovery_rounds:
        check_trainer_resumable(config, "recovery_rounds above 0")


def check_run_request_and_budget(
    variant: NewtonVariant, run: TrainedRun, request: ResolvedRequest
) -> None:
    """Reject an unsupported run or request, or a release over budget."""
    protocol = variant.protocol
    check_multiple_peers(run.topology, variant.method)
    check_training_config(protocol, run.config)
    _check_minimizes_training_objective(variant, run)
    reading = {"assume_stationary": protocol.assume_stationary}
    check_works_without_owner(run, request, reading)
    if protocol.noise_mode == "secure":
        reject_secure_after_seeded(run, request)
    variant.check(run, request)
    mechanism = variant.planned_release(run).mechanism(run.model.size)
    check_privacy_budget(run, request, [mechanism], protocol.scope)


def _check_minimizes_training_objective(
    variant: NewtonVariant, run: TrainedRun
) -> None:
    """Reject a solution for the minimizer of F if training had a further penalty."""
    protocol = variant.protocol
    if protocol.assume_stationary and protocol.noise_placement != "broadcast_model":
        return  # the penalty cancels in this step
    is_strongly_convex = run.model.convex and run.model.l2 > 0
    if is_strongly_convex or isinstance(variant, MeanModelVariant):
        check_decoupled_decay(run, variant.method)
    if is_strongly_convex and (decay := decay_as_l2(run)):
        raise UnsupportedRequestError(
            "weight_decay: must be 0 for the Newton correction of a strongly convex "
            f"model, whose target has only the penalty l2, got {decay:g}; use "
            "fast-retrain, or train with that decay added to the model's l2"
        )


def _check_fault_tolerance(protocol: NewtonFields, config: SimulationConfig) -> None:
    """Reject hyperparameters that require every peer to be available."""
    own_mass = TrainerSupport(config.trainer).network is not None
    pushed = config.faults.weight_policy == "push_sum" and not own_mass
    wrong: list[tuple[bool, str, object]] = [
        (
            protocol.noise_placement != "broadcast_model",
            "noise_placement",
            "broadcast_model",
        ),
        (protocol.state_policy == "secret_state", "state_policy", "published_state"),
        (protocol.views, "scope", "joint"),
        (pushed and protocol.recovery_rounds > 0, "recovery_rounds", 0),
    ]
    for is_wrong, name, works in wrong:
        if is_wrong:
            raise UnsupportedRequestError(
                f"{name}: must be {works!r} in a network with faults, got "
                f"{getattr(protocol, name)!r}; set {name}={works!r}, or use retrain"
            )


@contextmanager
def redact_solver_errors(protocol: NewtonFields, run: TrainedRun) -> Iterator[None]:
    """Keep numbers out of solver errors for a certifiable model.

    The solver's progress depends on the forget set, as does a distance above the cap.
    """
    try:
        yield
    except NumericalError as error:
        if not (run.model.convex and run.model.l2 > 0):
            raise
        raise ResidualExceedsCapError(
            f"residual_cap: curvature={protocol.curvature!r} could not be solved for a "
            f"correction that comes within {protocol.residual_cap:g} of the exact "
            "target; nothing was sent. Train with a larger l2, or use damping or "
            f"another curvature, for all requests in advance; {HINDSIGHT}",
            evidence=str(error),
        ) from None
