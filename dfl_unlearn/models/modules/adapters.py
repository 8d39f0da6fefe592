"""Fresh values for the adapters of peft, as their configuration asks for them."""

import copy
import re
import warnings
from collections.abc import Iterator
from typing import Any

from torch import Tensor, nn

from dfl_unlearn._core import validate
from dfl_unlearn._core.signatures import signature
from dfl_unlearn.errors import UnsupportedModelError

# With ``init_weights=True``, the layers of these kinds can reset themselves.
_SELF_RESETTING = (
    *("LORA", "ADALORA", "LOHA", "LOKR", "IA3", "OFT", "BOFT", "HRA", "HIRA", "BEFT"),
    *("C3A", "FOURIERFT", "WAVEFT", "RANDLORA", "SHIRA", "POLY", "PEANUT", "PACA"),
    *("LILY", "DELORA", "PSOFT"),
)
_SPLIT_FROM_BASE = ("pissa", "olora", "corda", "astra", "loftq", "lora_ga")


def is_adapter(layer: nn.Module) -> bool:
    """Return whether a layer is one of peft's."""
    return type(layer).__module__.startswith("peft.tuners.")


def reset_adapter_layer(layer: nn.Module) -> None:
    """Give a layer of a self-resetting kind its default initialization."""
    for name in filter(re.compile(r"reset_\w+_parameters").fullmatch, dir(type(layer))):
        reset = getattr(layer, name)
        for adapter in getattr(layer, "active_adapters", ()):
            reset(*(adapter, True)[: len(signature(reset).parameters)])


def adapters_reset_themselves(module: nn.Module) -> bool:
    """Return whether ``reset_adapter_layer`` suits all of a module's adapters."""
    return all(
        config.peft_type in _SELF_RESETTING
        and _initialization(config) == "true"
        and getattr(config, "delora_lambda", 15) == 15  # the default of its layers
        for *_, config in _adapters(module)
    )


def adapters_need_config(module: nn.Module) -> bool:
    """Return whether ``configured_values`` has any values for a module."""
    dora = any(getattr(config, "use_dora", False) for *_, config in _adapters(module))
    return dora or not adapters_reset_themselves(module)


def has_adapter_from_base(module: nn.Module) -> bool:
    """Return whether an adapter was subtracted from the base weights, as in PiSSA."""
    return any(_is_from_base(config) for *_, config in _adapters(module))


def configured_values(module: nn.Module) -> dict[str, Tensor]:
    """Return the initial values that ``reset_adapter_layer`` does not give, by name.

    Peft injects each adapter again, into a copy. One that was subtracted from the base
    weights keeps its values, since the original weights are gone.
    """
    if not adapters_need_config(module):
        return {}
    trial = copy.deepcopy(module)
    if not has_adapter_from_base(module):
        for name, layer in reversed(_wrappers(trial)):
            parent, _, child = name.rpartition(".")
            setattr(trial.get_submodule(parent), child, _unwrapped(layer))
    for host, name, config in list(_adapters(trial)):
        if not _is_from_base(config):
            _inject(host, name, config)
    values = {
        name: value.detach()
        for prefix, layer in _wrappers(trial)
        for name, value in layer.named_parameters(prefix)
        if "base_layer" not in name.removeprefix(prefix)
    }
    if adapters_reset_themselves(module):  # all but DoRA's norms of the base weights
        return {name: x for name, x in values.items() if "magnitude" in name}
    return values


def _wrappers(module: nn.Module) -> list[tuple[str, nn.Module]]:
    """Return the layers that peft has put around those of the base model, by name."""
    layers = module.named_modules()
    return [(k, x) for k, x in layers if is_adapter(x) and "base_layer" in x._modules]


def _unwrapped(wrapper: nn.Module) -> nn.Module:
    """Return a base layer, with the frozen weights as parameters, as peft expects."""
    layer = wrapper.get_submodule("base_layer")
    for name in ("weight", "bias"):
        if (frozen := layer._buffers.get(name)) is not None:
            setattr(layer, name, nn.Parameter(frozen, requires_grad=False))
    return layer


def _inject(host: nn.Module, name: str, config: Any) -> None:
    from peft import PEFT_TYPE_TO_TUNER_MAPPING

    try:
        with warnings.catch_warnings(action="ignore"):  # of a second injection
            PEFT_TYPE_TO_TUNER_MAPPING[config.peft_type](host, config, name)
    except Exception as error:
        raise UnsupportedModelError(
            f"start: must be 'own' for this {type(config).__name__}, which peft cannot "
            f"initialize again ({validate.safe_repr(error)}), got 'fresh'; pass a "
            "module whose adapter is new"
        ) from error


def _adapters(module: nn.Module) -> Iterator[tuple[nn.Module, str, Any]]:
    """Yield the model into which each adapter was injected, its name and its config."""
    for host in module.modules():
        if not is_adapter(host):
            for name, config in vars(host).get("peft_config", {}).items():
                yield host, name, config


def _initialization(config: Any) -> str:
    names = "init_weights", "init_lora_weights", "init_ia3_weights"
    values = (getattr(config, name) for name in names if hasattr(config, name))
    return str(next(values, True)).lower()


def _is_from_base(config: Any) -> bool:
    return _initialization(config).startswith(_SPLIT_FROM_BASE)
