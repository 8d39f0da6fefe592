"""The parts of a peft adapter that cannot be trained or averaged as in peft."""

import logging
from typing import Any

from torch import nn

from dfl_unlearn._core import validate
from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.language.adapters import (
    adapted_layers,
    adapter_configs,
    own_parameters,
)
from dfl_unlearn.language.lora_aggregation import Aggregation

_log = logging.getLogger(__name__)
_TRAINING_OPTIONS = "orth_reg_weight", "target_r", "monteclora_config", "kasa_config"


def virtual_tokens_refusal(network: nn.Module) -> UnsupportedModelError | None:
    """Return the error for an adapter that learns virtual tokens."""
    for config in adapter_configs(network):
        if config.is_prompt_learning:
            return UnsupportedModelError(
                "network: must have no adapter with virtual tokens, got a "
                f"{type(config).__name__}; put a LoraConfig on network.get_base_model()"
            )
    return None


def adapter_refusal(
    adapted: nn.Module, aggregation: Aggregation
) -> UnsupportedModelError | None:
    """Return the error for a ``trainable_adapter`` that peers cannot train."""
    layers = adapted_layers(adapted)
    if not layers:
        return UnsupportedModelError(
            "network: must have an adapter of peft, got a lora_A of another library; "
            "use LanguageModel, which trains the parameters that require gradients"
        )
    if any(layer.merged for layer in layers):
        return UnsupportedModelError(
            "network: must have an unmerged adapter, got a merged one; call "
            "network.unmerge_adapter(), or pass network.merge_and_unload() to keep it "
            "in the frozen weights"
        )
    if any(layer.disable_adapters for layer in layers):
        return UnsupportedModelError(
            "network: must have an enabled adapter, got a disabled one; call "
            "network.enable_adapter_layers(), or pass network.unload()"
        )
    if aggregation == "factor" or not (part := _inexact_part(adapted, aggregation)):
        return None
    return UnsupportedModelError(
        f"aggregation: must be 'factor' for an adapter with {part}, got "
        f"{aggregation!r}, which averages only the products B A of linear layers; "
        "leave it out"
    )


def _inexact_part(adapted: nn.Module, aggregation: Aggregation) -> str | None:
    """Name a part of an adapter that the aggregation would not average as stated."""
    configs = adapter_configs(adapted)
    for config in configs:
        if config.peft_type != "LORA":
            return f"a {type(config).__name__}"
        if config.use_dora:
            return "use_dora"
    if aggregation == "residual" and len(configs) > 1:
        return f"{len(configs)} active adapters"
    layers = (x for x in adapted_layers(adapted) if hasattr(x, "lora_A"))
    parts = (_inexact_part_of_layer(layer, aggregation) for layer in layers)
    return next(filter(None, parts), None)


def _inexact_part_of_layer(layer: Any, aggregation: Aggregation) -> str | None:
    from peft.tuners.lora import Linear

    own = own_parameters(layer).items()
    trained = {name.partition(".")[0] for name, x in own if x.requires_grad}
    if others := trained - {"lora_A", "lora_B"}:
        return min(others)
    if trained == {"lora_A"}:
        return "a frozen lora_B"
    if aggregation == "freeze_a":  # exact wherever a layer is linear in B
        return None
    if not isinstance(layer, Linear):
        return f"a layer of the kind {type(layer).__name__}"
    factors = *layer.lora_A.values(), *layer.lora_B.values()
    kinds = [type(factor) for factor in factors if type(factor) is not nn.Linear]
    if aggregation == "residual":
        kinds += map(type, layer.lora_variant.values())
    return f"a {kinds[0].__name__}" if kinds else None


def warn_of_unused_options(network: nn.Module) -> None:
    """Warn of an adapter's options that act only in a training loop of peft."""
    for config in adapter_configs(network):
        for name, value in vars(config).items():
            if value and (name.endswith("dropout") or name in _TRAINING_OPTIONS):
                _log.warning(
                    "%s: has no effect, got %s; language models train in evaluation "
                    "mode, on the loss of their answers alone",
                    name,
                    validate.safe_repr(value),
                )


def warn_of_frozen_adapter(network: nn.Module) -> None:
    """Warn that a new LoRA adapter leaves one of another kind untrained."""
    for config in adapter_configs(network):
        if not config.is_prompt_learning:
            _log.warning(
                "network: its %s stays frozen under a new LoRA adapter; train it with "
                "LanguageModel, or pass network.merge_and_unload()",
                type(config).__name__,
            )
