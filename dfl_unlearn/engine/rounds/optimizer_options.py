"""Names and arguments of the ``torch.optim`` optimizers that local steps support."""

from collections.abc import Mapping
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.signatures import signature
from dfl_unlearn.errors import InvalidArgumentError

SLOT = "optimizer."
STEPS = f"{SLOT}step"  # each peer's step count, shape (N, 1)
BY_LAYER: Mapping[str, tuple[str, ...]] = {
    "adafactor": ("row_var", "col_var", "variance"),
    "lbfgs": (),
    "muon": ("momentum_buffer", "exp_avg", "exp_avg_sq"),
    "sparseadam": ("exp_avg", "exp_avg_sq"),
}
"""Optimizers that cannot be batched over peers -> the names of their state."""
# All cost accounting assumes one gradient per step.
_ONE_GRADIENT = {"max_iter": 1, "line_search_fn": None}


def torch_optimizers_by_name() -> dict[str, Any]:
    """Return the optimizers of ``torch.optim`` by their names in lower case."""
    # Nesterov has its own name, since analyses of sgd assume heavy-ball momentum.
    return {"nesterov": partial(torch.optim.SGD, momentum=0.9, nesterov=True)} | {
        name.lower(): kind
        for name, kind in vars(torch.optim).items()
        if isinstance(kind, type)
        and issubclass(kind, torch.optim.Optimizer)
        and kind is not torch.optim.Optimizer
    }


def normalize_optimizer_name(given: Any) -> Any:
    """Map ``Adam`` or ``torch.optim.Adam`` to ``adam``; pass other values through."""
    if isinstance(given, torch.optim.Optimizer):
        raise InvalidArgumentError(
            "optimizer: must be a name or a class, since every peer gets its own, got "
            f"an instance of {type(given).__name__}; give its class, learning_rate and "
            "optimizer_options"
        )
    if isinstance(given, str):
        return given.lower()
    return next(
        (k for k, kind in torch_optimizers_by_name().items() if kind is given), given
    )


def check_optimizer(name: str, options: Mapping[str, Any], weight_decay: float) -> None:
    """Reject an optimizer or options that cannot be used for local steps."""
    validate.one_of(tuple(sorted(torch_optimizers_by_name())), optimizer=name)
    validate.of_type(Mapping, optimizer_options=options)
    for given, where in (("lr", "learning_rate"), ("weight_decay", "weight_decay")):
        if given in options:
            raise InvalidArgumentError(
                f"optimizer_options: must not have {given}, got {options[given]!r}; "
                f"give it as {where} of the local steps"
            )
    if name == "sgd":
        if options:
            raise InvalidArgumentError(
                f"optimizer_options: must be empty for sgd, got {dict(options)!r}; "
                "momentum and weight_decay are fields of the local steps, and "
                "Nesterov's momentum is optimizer='nesterov'"
            )
        return
    for key, needed in _ONE_GRADIENT.items() if name == "lbfgs" else ():
        if options.get(key, needed) != needed:
            raise InvalidArgumentError(
                f"optimizer_options: must have {key}={needed} for lbfgs, got "
                f"{validate.safe_repr(options[key])}; a local step is one gradient: "
                "give the iterations of a round as steps"
            )
    try:
        if name in BY_LAYER:
            arguments = optimizer_arguments(name, options, weight_decay)
            torch_optimizers_by_name()[name]([torch.zeros(2, 3)], lr=0.1, **arguments)
            return
        together = _is_elementwise(name, hashable_options(options), weight_decay)
    except (TypeError, ValueError, IndexError, RuntimeError, AssertionError) as error:
        said = validate.strip_control_chars(
            str(error).splitlines()[0] if str(error) else ""
        )
        raise InvalidArgumentError(
            "optimizer: must accept "
            f"optimizer_options={validate.safe_repr(dict(options))}, got from "
            f"{name}: {said}; see "
            "torch.optim."
            f"{getattr(torch_optimizers_by_name()[name], '__name__', 'SGD')}"
        ) from error
    if not together:
        raise InvalidArgumentError(
            f"optimizer: must be element-wise, as adam and adamw are, got {name}, "
            "which reads entire matrices; choose another one"
        )


def optimizer_state_names(
    name: str, options: Mapping[str, Any], weight_decay: float
) -> dict[str, bool]:
    """Return an optimizer's state names, each mapped to whether it is a scalar.

    Slots have shape ``(N, P)``, or ``(N, 1)`` for scalars; ``sgd`` has none here.
    """
    if name == "sgd":
        return {}
    if name in BY_LAYER:
        return {STEPS: True} | {f"{SLOT}{key}": False for key in BY_LAYER[name]}
    return {STEPS: True} | probe_optimizer_state(
        name, hashable_options(options), weight_decay
    )


def optimizer_arguments(
    name: str, options: Mapping[str, Any], weight_decay: float
) -> dict[str, Any]:
    """Return the optimizer's constructor arguments other than the learning rate."""
    taken = signature(torch_optimizers_by_name()[name]).parameters
    found = {
        key: tuple(value) if isinstance(value, list) else value
        for key, value in options.items()
    }
    if name == "lbfgs":
        found |= _ONE_GRADIENT
    if "foreach" in taken:
        found.setdefault("foreach", False)
    if "weight_decay" in taken:
        found["weight_decay"] = weight_decay
    elif weight_decay:
        raise ValueError(f"it has no weight_decay, got {weight_decay:g}")
    return found


def hashable_options(options: Mapping[str, Any]) -> tuple[tuple[str, Any], ...]:
    """Return the options as a cache key."""
    return tuple(
        (key, tuple(value) if isinstance(value, list) else value)
        for key, value in sorted(options.items())
    )


@cache
def probe_optimizer_state(
    name: str, options: tuple[tuple[str, Any], ...], weight_decay: float
) -> dict[str, bool]:
    """Find an optimizer's state by a trial step; see ``optimizer_state_names``."""
    rows = torch.ones(2, 3)
    rows.grad = torch.ones(2, 3)
    kind = torch_optimizers_by_name()[name]
    optimizer = kind(
        [rows], lr=0.1, **optimizer_arguments(name, dict(options), weight_decay)
    )
    optimizer.step()
    return {
        f"{SLOT}{key}": not isinstance(value, Tensor) or value.shape != rows.shape
        for key, value in optimizer.state[rows].items()
        if value is not None
    }


@cache
def _is_elementwise(
    name: str, options: tuple[tuple[str, Any], ...], weight_decay: float
) -> bool:
    """Return whether two peers get equal results batched and alone, over 3 steps."""
    draws = torch.Generator().manual_seed(0)
    start = torch.randn(2, 6, generator=draws)
    gradients = [torch.randn(2, 6, generator=draws) for _ in range(3)]

    def moved(which: slice) -> Tensor:
        rows = start[which].clone()
        build = torch_optimizers_by_name()[name]
        arguments = optimizer_arguments(name, dict(options), weight_decay)
        optimizer = build([rows], lr=0.1, **arguments)
        for gradient in gradients:
            rows.grad = gradient[which].clone()
            optimizer.step()
        return rows

    apart = torch.cat([moved(slice(0, 1)), moved(slice(1, 2))])
    return torch.equal(moved(slice(0, 2)), apart)
