"""Hooks by which a trained module takes uint8 images, as its training did.

They are plain functions, so that the module can still be saved and exported.
"""

import torch
from torch import Tensor, nn


def accepting_bytes(module: nn.Module) -> nn.Module:
    """Make a module divide a uint8 input by 255, in place; floats pass unchanged."""
    is_double = next(module.parameters()).dtype == torch.float64
    module.register_forward_pre_hook(
        _to_float64 if is_double else _to_float32, prepend=True
    )
    return module


def remove_byte_hooks(module: nn.Module) -> None:
    """Undo ``accepting_bytes``, since any hook hides a module from the fast kernels."""
    for key, hook in list(module._forward_pre_hooks.items()):
        if hook in (_to_float32, _to_float64):
            del module._forward_pre_hooks[key]


def _to_float32(module: nn.Module, inputs: tuple[Tensor]) -> tuple[Tensor]:
    if len(inputs) == 1 and inputs[0].dtype == torch.uint8:
        return (inputs[0].float() / 255,)
    return inputs


def _to_float64(module: nn.Module, inputs: tuple[Tensor]) -> tuple[Tensor]:
    if len(inputs) == 1 and inputs[0].dtype == torch.uint8:
        return (inputs[0].double() / 255,)
    return inputs
