"""Support for per-sample gradients of recurrent layers under ``vmap``.

Torch's cells add the input term to the state term in place. Under ``vmap`` an initial
state that is not derived from the input is shared by all samples, and that addition
fails.
"""

from typing import Any

from torch import Tensor, nn

_IN_PLACE = (nn.RNN, nn.GRU, nn.RNNCell, nn.GRUCell)


def add_initial_state_hooks(module: nn.Module) -> None:
    """Derive recurrent layers' initial state from the input; values are unchanged."""
    for layer in module.modules():
        if any(type(layer).forward is kind.forward for kind in _IN_PLACE):
            layer.register_forward_pre_hook(_initial_state_hook, with_kwargs=True)


def _initial_state_hook(
    layer: Any, given: tuple[Any, ...], named: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
    arguments = dict(zip(("input", "hx"), given, strict=False)) | named
    x, state = arguments.pop("input", None), arguments.pop("hx", None)
    if not isinstance(x, Tensor):  # packed sequences
        return None
    if state is not None:
        return (x, state + x.new_zeros(())), arguments
    shape = tuple(x.shape[:-1])
    if isinstance(layer, nn.RNNBase):
        rows = shape[:-1] if layer.batch_first else shape[1:]
        shape = (layer.num_layers * (1 + layer.bidirectional), *rows)
    return (x, x.new_zeros(*shape, layer.hidden_size)), arguments
