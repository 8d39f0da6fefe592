"""Conversion between a module's state dictionary and its named parameters."""

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.models.sequential.layout_and_mlp_recognition import Segment


def state_dict_with(
    module: nn.Module, values: Mapping[str, Tensor]
) -> dict[str, Tensor]:
    """Return a module's state with these values, also under their shared names."""
    held = [
        *module.named_parameters(remove_duplicate=False),
        *module.named_buffers(remove_duplicate=False),
    ]
    shared = {id(part): values[name] for name, part in held if name in values}
    own = {name: shared[id(part)] for name, part in held if id(part) in shared}
    return {name: own.get(name, part) for name, part in module.state_dict().items()}


def check_names_and_shapes(
    state: Mapping[str, Tensor], module: nn.Module, segments: Mapping[str, Segment]
) -> None:
    """Reject the state of another module."""
    expected = module.state_dict()
    if set(state) != set(expected):
        missing = sorted(set(expected) - set(state))
        unknown = sorted(set(state) - set(expected))
        raise InvalidArgumentError(
            "state: must have the names of the model's parameters, got missing "
            f"{validate.safe_repr(missing)} and unknown "
            f"{validate.safe_repr(unknown)}; take the state of the same module"
        )
    for name, segment in segments.items():
        if tuple(state[name].shape) != segment.shape:
            raise InvalidArgumentError(
                f"state: {name} must have the shape {segment.shape}, got "
                f"{tuple(state[name].shape)}; take the state of the same module"
            )


def check_constants(state: Mapping[str, Tensor], rebuilt: Mapping[str, Tensor]) -> None:
    """Reject a state whose flat vector gives other buffers or shared parameters."""
    for name, value in rebuilt.items():
        if not torch.equal(value, state[name].to(value)):
            raise InvalidArgumentError(
                f"state: {name} must equal the model's constant or the parameter "
                "it is shared with, got other values; make the model from the "
                "module that has them"
            )
