"""Removal of the wrappers and hooks that libraries put around a module.

Runs copy a module, send it to workers and call it with other parameters. Pruning and
weight normalization do not survive that, since they store each computed weight with its
autograd graph. Nor do parametrizations, which refuse serialization.
"""

import copy
from collections.abc import Callable
from functools import cache, partial
from typing import Any

from torch import Tensor, nn
from torch.nn.utils import parametrize
from torch.nn.utils.prune import BasePruningMethod
from torch.nn.utils.weight_norm import WeightNorm

from dfl_unlearn._core.torch_deepcopy import detached_attributes
from dfl_unlearn.errors import UnsupportedModelError


def unwrap_module(module: nn.Module) -> nn.Module:
    """Return the module inside ``torch.compile`` and data-parallel wrappers.

    If it has derived weights, the result is an equivalent copy with the same parameter
    names. The given module is never modified.

    Raises:
        UnsupportedModelError: If Opacus has wrapped or hooked it, or a part of it.
    """
    if any(map(_is_prepared_by_opacus, module.modules())):
        raise UnsupportedModelError(
            "model: must not be wrapped by Opacus, which would clip and noise nothing "
            "here, got its wrapper or hooks; pass the wrapper's to_standard_module(), "
            "and train privately with trainer=DpGossip(epsilon=...)"
        )
    while (inside := _wrapped_module(module)) is not None:
        module = inside
    if not any(map(_weight_rules, module.modules())):
        return module
    found = copy.deepcopy(module, detached_attributes(module))
    for layer in found.modules():
        if rules := _weight_rules(layer):
            _derive_on_access(layer, rules)
    return found


def _wrapped_module(module: nn.Module) -> nn.Module | None:
    names = ["_orig_mod"]
    if isinstance(module, nn.DataParallel | nn.parallel.DistributedDataParallel):
        names.append("module")
    parts = (getattr(module, name, None) for name in names)
    return next((part for part in parts if isinstance(part, nn.Module)), None)


def _is_prepared_by_opacus(layer: nn.Module) -> bool:
    """Return whether a layer is Opacus's wrapper or has its hooks.

    Its replacement layers, such as ``DPLSTM``, are ordinary modules.
    """
    is_wrapper = _is_from_opacus(layer) and hasattr(layer, "to_standard_module")
    hooks = (*layer._forward_hooks.values(), *layer._backward_hooks.values())
    return is_wrapper or any(map(_is_from_opacus, hooks))


def _is_from_opacus(value: object) -> bool:
    value = value.func if isinstance(value, partial) else value
    return str(getattr(value, "__module__", "")).startswith("opacus.")


WEIGHT_RULES = "_weight_rules"
Rules = dict[str, Callable[[nn.Module], Tensor]]
"""Name of a derived weight -> the function that computes it from its layer."""


def _weight_rules(layer: nn.Module) -> Rules:
    """Return the rules of a layer's pruning, weight norm and parametrizations."""
    if isinstance(layer, _DerivedWeights):
        return {}
    rules: Rules = {}
    for hook in layer._forward_pre_hooks.values():
        if isinstance(hook, BasePruningMethod):
            rules[hook._tensor_name] = hook.apply_mask
        elif isinstance(hook, WeightNorm):
            rules[hook.name] = hook.compute_weight
    if parametrize.is_parametrized(layer):
        for name, _ in layer.get_submodule("parametrizations").named_children():
            rules[name] = partial(_parametrized, name)
    return rules


def _parametrized(name: str, layer: nn.Module) -> Tensor:
    found: Tensor = layer.get_submodule(f"parametrizations.{name}")()
    return found


def _derive_on_access(layer: nn.Module, rules: Rules) -> None:
    """Make a layer compute its derived weights whenever they are read."""
    for key, hook in list(layer._forward_pre_hooks.items()):
        if isinstance(hook, BasePruningMethod | WeightNorm):
            del layer._forward_pre_hooks[key]
    for name in rules:
        vars(layer).pop(name, None)
    layer._load_state_dict_pre_hooks.clear()  # never used, and not serializable
    plain = parametrize.type_before_parametrizations(layer)
    layer.__class__ = _deriving_class(plain)
    vars(layer)[WEIGHT_RULES] = rules


class _DerivedWeights(nn.Module):
    """Base of layers whose derived weights are computed and never stored."""

    def __getattr__(self, name: str) -> Any:
        rule = vars(self).get(WEIGHT_RULES, {}).get(name)
        return super().__getattr__(name) if rule is None else rule(self)

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        state = dict(vars(self))
        if isinstance(self, nn.RNNBase):  # it keeps the weights of its last call
            weights = (getattr(self, name) for name in self._flat_weights_names)
            state["_flat_weights"] = [
                x if isinstance(x, nn.Parameter) else x.detach() for x in weights
            ]
            state["_flat_weight_refs"] = []
        return _blank_layer, (type(self).__bases__[1],), state


@cache
def _deriving_class(plain: type) -> type[nn.Module]:
    return type(f"Parametrized{plain.__name__}", (_DerivedWeights, plain), {})


def _blank_layer(plain: type) -> nn.Module:
    return object.__new__(_deriving_class(plain))
