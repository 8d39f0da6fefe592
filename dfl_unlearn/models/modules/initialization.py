"""Initial parameters: a module's existing weights, or freshly drawn ones.

Fresh parameters are drawn by the layers' initializers from a given generator.
"""

import copy
import random
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor, nn

from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.models.modules.adapters import (
    adapters_reset_themselves,
    configured_values,
    is_adapter,
    reset_adapter_layer,
)
from dfl_unlearn.models.modules.rules import rules_of
from dfl_unlearn.rng import RngTree

Start = Literal["own", "fresh"]


def module_initial_params(
    module: nn.Module, statistics: Mapping[str, Tensor] | None = None
) -> Tensor:
    """Return a module's parameters, followed by its ``statistics``, as one vector.

    It is a CPU copy of shape ``(P,)``: float32, or float64 if any parameter is.
    """
    parts = []
    for name, parameter in [*module.named_parameters(), *(statistics or {}).items()]:
        if not bool(parameter.isfinite().all()):
            raise UnsupportedModelError(
                f"module: parameter {name!r} must be finite to start from, got NaN or "
                "infinity; use start='fresh' to draw new ones"
            )
        parts.append(parameter.detach().cpu().reshape(-1))
    kind = torch.promote_types(torch.float32, torch.cat(parts).dtype)
    return torch.cat([part.to(kind) for part in parts])


def computing_device(module: nn.Module, params: Tensor) -> torch.device:
    """Return the device of ``params`` if it is a GPU, else that of the module."""
    weight = next(module.parameters(), params)
    return (weight if params.device.type == "cpu" else params).device


@contextmanager
def use_as_global_rng(
    generator: torch.Generator, device: torch.device | None = None
) -> Iterator[None]:
    """Make code that takes no generator argument draw from the given generator.

    Layers of torch and other libraries use torch's global generator. This is the only
    place in the package that swaps the global state, and it restores it afterwards.
    ``generator`` is on the CPU and is not advanced. ``device`` is a GPU on which the
    code also draws, or None.
    """
    if device is None or device.type in ("cpu", "meta"):
        with torch.random.fork_rng(devices=[]):
            torch.set_rng_state(generator.get_state())
            yield
        return
    backend = torch.get_device_module(device)
    with torch.random.fork_rng(devices=[device], device_type=device.type):
        torch.set_rng_state(generator.get_state())
        seed = int(torch.randint(2**62, (), generator=torch.default_generator))
        # Only the current GPU is seeded, which is the first unless another is selected.
        with getattr(backend, "device", nullcontext)(device):
            backend.manual_seed(seed)
        yield


@contextmanager
def seeded_python_and_numpy(seed: int) -> Iterator[None]:
    """Seed the global generators of Python and NumPy, and restore them afterwards."""
    python, numpy = random.getstate(), np.random.get_state()  # noqa: NPY002
    random.seed(seed)
    np.random.seed(seed % 2**32)  # noqa: NPY002
    try:
        yield
    finally:
        random.setstate(python)
        np.random.set_state(numpy)  # noqa: NPY002


@contextmanager
def drawing_from(
    generator: torch.Generator, device: torch.device, *, beyond_torch: bool
) -> Iterator[None]:
    """Apply ``use_as_global_rng``, and advance the generator past the block's draws.

    With ``beyond_torch``, the generator also seeds those of Python and NumPy.
    """
    seed = int(torch.randint(2**62, (), generator=generator)) if beyond_torch else None
    others = nullcontext() if seed is None else seeded_python_and_numpy(seed)
    with others, use_as_global_rng(generator, device):
        yield
        generator.set_state(torch.get_rng_state())


def global_generators_used(call: Callable[[], object]) -> set[str]:
    """Return which of ``torch``, ``python`` and ``numpy`` a call draws from.

    The call gets fixed seeds, and the generators are restored afterwards.
    """

    def states() -> dict[str, object]:
        numpy: Any = np.random.get_state()  # noqa: NPY002
        return {
            "torch": torch.get_rng_state().numpy().tobytes(),
            "python": random.getstate(),
            "numpy": (numpy[1].tobytes(), *numpy[2:]),
        }

    with seeded_python_and_numpy(0), use_as_global_rng(torch.Generator()):
        before = states()
        call()
        return {name for name, state in states().items() if state != before[name]}


def frozen_params_to_buffers(module: nn.Module) -> nn.Module:
    """Convert parameters with ``requires_grad=False`` to buffers, in place."""
    for layer in module.modules():
        for name, parameter in list(layer.named_parameters(recurse=False)):
            if not parameter.requires_grad:
                delattr(layer, name)
                layer.register_buffer(name, parameter.detach())
    return module


def reset_parameters(module: nn.Module, generator: torch.Generator) -> None:
    """Move a module to the CPU and reinitialize every layer, children first."""
    if not all(tensor.is_cpu for tensor in (*module.parameters(), *module.buffers())):
        module.cpu()  # on a GPU, layers would draw from another generator
    rules = rules_of(module)
    is_configured = "unconfigured-adapters" not in rules
    by_layer = not is_configured or adapters_reset_themselves(module)
    # This reads the base weights, so it comes first. It advances the generator only if
    # it supplies the adapters' random values.
    with use_as_global_rng(generator):
        with use_as_global_rng(generator) if by_layer else nullcontext():
            configured = configured_values(module) if is_configured else {}
        for layer in reversed(list(module.modules())):
            if is_adapter(layer) and not by_layer:
                continue
            reset = getattr(layer, "reset_parameters", None) or getattr(
                layer, "_reset_parameters", None
            )
            if callable(reset):
                reset()
            if is_adapter(layer) and "adapters-as-plain-layers" not in rules:
                reset_adapter_layer(layer)
    for name, parameter in module.named_parameters():
        if name in configured:
            parameter.detach().copy_(configured[name])


def parameters_kept_by_reset(module: nn.Module) -> list[str]:
    """Return the parameters whose values survive ``reset_parameters``, even in part.

    A copy is filled with NaN and reset. This is skipped for torch's own layers with
    only their usual parameters, as in the zoo.
    """
    if all(map(_is_known_to_reset, module.modules())):
        return []
    trial = copy.deepcopy(module)
    for parameter in trial.parameters():
        parameter.detach().fill_(torch.nan)
    try:
        reset_parameters(trial, RngTree(0).torch("init"))
    except Exception:  # a custom initializer that reads the old values
        return [name for name, _ in module.named_parameters()]
    return [name for name, part in trial.named_parameters() if part.isnan().any()]


def _is_known_to_reset(layer: nn.Module) -> bool:
    names = {name for name, _ in layer.named_parameters(recurse=False)}
    norms = nn.BatchNorm1d, nn.BatchNorm2d, nn.GroupNorm, nn.LayerNorm
    usual = nn.Linear, nn.Conv2d, nn.Embedding, *norms
    return not names or (type(layer) in usual and names <= {"weight", "bias"})
