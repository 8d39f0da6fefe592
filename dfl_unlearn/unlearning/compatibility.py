"""Compatibility of protocols with training configurations, for errors and listings."""

from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.errors import (
    SensitivityUnprovenError,
    UnsupportedModelError,
    UnsupportedRequestError,
)
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.registry import required_field_names
from dfl_unlearn.unlearning.contracts import UnlearningProtocol, unlearners
from dfl_unlearn.unlearning.requests.participants_under_churn import (
    check_supports_faults,
)

_ONE_MODEL = frozenset(
    {"at-peer", "newton-fisher", "rr-du", "projected-ascent", "certified-removal"}
    | {"fast-retrain", "one-shot-newton", "fed-osd", "fed-quit", "negated-update"}
)
_SECOND_ORDER = "inverts the curvature of a sum over independent samples"
_STORED_STEPS = "takes stored updates for sums of gradients, and adds noise to them"
_WITHOUT_STATISTICS = {
    "newton-fisher": _SECOND_ORDER,
    "one-shot-newton": _SECOND_ORDER,
    "fed-recovery": _STORED_STEPS,
    "pdudt": _STORED_STEPS,
}


def check_statistics_supported(
    model: FlatModel, protocol: UnlearningProtocol, name: str
) -> None:
    """Reject a protocol that cannot correct running statistics."""
    if model.statistics and (
        why := _WITHOUT_STATISTICS.get(unlearners.name_of(protocol))
    ):
        raise UnsupportedModelError(
            f"model: must have no running statistics for {name}, which {why}, got "
            "batch normalization; use rr-du, fine-tune or retrain, or train with "
            "FlatModel.from_module(module, loss, batch_norm='replace')"
        )


def incompatibility_reasons(config: SimulationConfig) -> dict[str, str]:
    """Return why each registered protocol, with its defaults, rejects a training.

    Returns:
        Name -> reason; "" if the protocol supports the training. It may still reject
        a model, a topology or a request kind.
    """
    found = {}
    for name in unlearners:
        if required_field_names(unlearners.get(name)):
            continue  # it has no defaults to check
        protocol = unlearners.build(name)
        found[name] = _missing_noise_reason(config, protocol, name)
        try:
            _check_compatible(config, protocol, name)
        except UnsupportedRequestError as error:
            found[name] = str(error)
    return found


def check_training_supported(
    config: SimulationConfig, protocol: UnlearningProtocol, name: str
) -> None:
    """Reject a protocol that does not support a training, naming those that do."""
    try:
        _check_compatible(config, protocol, name)
    except UnsupportedRequestError as error:
        raise UnsupportedRequestError(
            f"{error}{_supported_protocols_hint(config)}"
        ) from None


def check_trained_with_dp(
    config: SimulationConfig, protocol: UnlearningProtocol, name: str
) -> None:
    """Reject a protocol that relies on training noise if training had none."""
    if why := _missing_noise_reason(config, protocol, name):
        raise SensitivityUnprovenError(f"{why}{_supported_protocols_hint(config)}")


def _missing_noise_reason(
    config: SimulationConfig, protocol: UnlearningProtocol, name: str
) -> str:
    if config.private is not None or not getattr(protocol, "needs_private", False):
        return ""
    return (
        f"run: must be trained by dp-gossip, got {type(config.trainer).__name__}; "
        f"{name} relies on the training noise: train with trainer=DpGossip()"
    )


def _supported_protocols_hint(config: SimulationConfig) -> str:
    names = ", ".join(
        name for name, why in incompatibility_reasons(config).items() if not why
    )
    return (
        f"; with their defaults these protocols support this training: {names}"
        if names
        else ""
    )


def _check_compatible(
    config: SimulationConfig, protocol: UnlearningProtocol, name: str
) -> None:
    if config.local_layers and unlearners.name_of(protocol) in _ONE_MODEL:
        raise UnsupportedRequestError(
            "request: a run with local_layers must be unlearned by training, got "
            f"{name}, which averages entire models; use retrain or fine-tune"
        )
    if config.faults.unreliable:
        check_supports_faults(protocol, name)
    own = getattr(protocol, "check_training", None)
    if own is not None:
        own(config)
