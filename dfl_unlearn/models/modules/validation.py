"""Rejection of modules that are not a function of one sample and one flat vector."""

from typing import Literal

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.dropout import _DropoutNd
from torch.nn.modules.instancenorm import _InstanceNorm
from torch.nn.parameter import is_lazy

from dfl_unlearn.errors import UnsupportedModelError

BatchNorm = Literal["train", "freeze", "replace", "refuse"]

_ALWAYS_RANDOM = (nn.FractionalMaxPool2d, nn.FractionalMaxPool3d)
_HIDDEN_DROPOUT = (nn.MultiheadAttention, nn.RNNBase)


def has_dropout(module: nn.Module) -> bool:
    """Return whether a module has torch layers that are random in training mode."""
    return any(
        isinstance(layer, nn.RReLU)
        or (isinstance(layer, _DropoutNd) and layer.p > 0)
        or (isinstance(layer, _HIDDEN_DROPOUT) and layer.dropout > 0)
        for layer in module.modules()
    )


def untrained_batch_norm_layers(module: nn.Module) -> list[str]:
    """Return the batch normalization layers that have their initial statistics."""
    return [
        name
        for name, layer in module.named_modules()
        if isinstance(layer, _BatchNorm)
        and layer.running_var is not None
        and bool((layer.running_var == 1).all())
    ]


def check_module_supported(module: nn.Module, batch_norm: BatchNorm) -> None:
    """Reject cross-sample state, randomness, and parameters that cannot be flattened.

    With ``batch_norm="replace"``, batch normalization has already been removed.

    Raises:
        UnsupportedModelError: Naming the layer or parameter and an alternative.
    """
    if isinstance(module, torch.jit.ScriptModule):
        raise UnsupportedModelError(
            f"module: must be a plain module, got {type(module).__name__}; pass the "
            "module from before torch.jit"
        )
    for name, layer in module.named_modules():
        needed, remedy = _violated_requirement(layer, batch_norm)
        if remedy:
            raise UnsupportedModelError(
                f"module: layer {name or 'itself'!r} must {needed}, got "
                f"{type(layer).__name__}; {remedy}"
            )
    count = 0
    for name, parameter in module.named_parameters():
        count += parameter.requires_grad
        if is_lazy(parameter):
            needed, got = "have a size", "a lazy parameter"
            remedy = "call the module once before, or give the layer its sizes"
        elif not parameter.is_floating_point():
            needed, got = "be floating point", str(parameter.dtype)
            remedy = "register it as a buffer"
        else:
            continue
        raise UnsupportedModelError(
            f"module: parameter {name!r} must {needed}, got {got}; {remedy}"
        )
    if not count:
        raise UnsupportedModelError(
            "module: must have parameters that are trained, got none; there is nothing "
            "to train"
        )


def _violated_requirement(layer: nn.Module, batch_norm: BatchNorm) -> tuple[str, str]:
    """Return the requirement that a layer violates and a remedy, or two ""."""
    per_sample = "process every sample independently"
    if isinstance(layer, _InstanceNorm):
        if layer.track_running_stats and batch_norm != "train":
            return per_sample, "use track_running_stats=False or GroupNorm"
    elif isinstance(layer, _BatchNorm):
        if layer.running_mean is None:
            return (
                f"{per_sample} in evaluation",
                "give it track_running_stats=True, or use GroupNorm, which "
                "batch_norm='replace' substitutes",
            )
        if batch_norm == "refuse":
            return (
                per_sample,
                "use FlatModel.from_module(..., batch_norm='train'), GroupNorm, which "
                "batch_norm='replace' substitutes, or batch_norm='freeze' to make its "
                "running statistics constants",
            )
    elif any(
        type(each).__name__ in ("_SpectralNorm", "SpectralNorm")
        for each in (layer, *layer._forward_pre_hooks.values())
    ):
        return "keep no state between calls", "remove spectral_norm, and use an l2 term"
    elif isinstance(layer, _ALWAYS_RANDOM):
        return "draw no random numbers in evaluation mode", "use MaxPool"
    return "", ""
