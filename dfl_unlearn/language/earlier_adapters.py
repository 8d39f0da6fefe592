"""The parts of an adapter that version 0.6.0 trained."""

from torch import nn


def trained_in_0_6(name: str) -> bool:
    """Return whether that version trained the parameter of this name."""
    return "lora_" in name or "modules_to_save" in name


def trains_only_factors(adapted: nn.Module) -> bool:
    """Return whether exactly the factors A and B train, as in version 0.6.0."""
    return all(
        parameter.requires_grad == _is_factor(name) == trained_in_0_6(name)
        for name, parameter in adapted.named_parameters()
    )


def _is_factor(name: str) -> bool:
    return "lora_A" in name or "lora_B" in name
