"""Local steps with a ``torch.optim`` optimizer, batched over the peers of a chunk.

Most torch optimizers are element-wise, so one optimizer over the rows of several peers
is equivalent to one per peer, and its state also has one row per peer. This state stays
local, is saved in checkpoints and is lost in a simulated crash. A one-time trial
determines the state's names and whether an optimizer is element-wise. The other
optimizers run peer by peer; see ``layer_optimizer``.
"""

import inspect
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache, partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._base import validate
from dfl_unlearn.engine.device import to_device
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


def optimizer_names() -> dict[str, Any]:
    """Return the optimizers of ``torch.optim`` by their names in lower case."""
    # Nesterov has its own name, since analyses of sgd assume heavy-ball momentum.
    return {"nesterov": partial(torch.optim.SGD, momentum=0.9, nesterov=True)} | {
        name.lower(): kind
        for name, kind in vars(torch.optim).items()
        if isinstance(kind, type)
        and issubclass(kind, torch.optim.Optimizer)
        and kind is not torch.optim.Optimizer
    }


def optimizer_name(given: Any) -> Any:
    """Map ``Adam`` or ``torch.optim.Adam`` to ``adam``; pass other values through."""
    if isinstance(given, torch.optim.Optimizer):
        raise InvalidArgumentError(
            "optimizer: must be a name or a class, since every peer gets its own, got "
            f"an instance of {type(given).__name__}; give its class, learning_rate and "
            "optimizer_options"
        )
    if isinstance(given, str):
        return given.lower()
    return next((k for k, kind in optimizer_names().items() if kind is given), given)


def check_optimizer(name: str, options: Mapping[str, Any], weight_decay: float) -> None:
    """Reject an optimizer or options that cannot be used for local steps."""
    validate.one_of(tuple(sorted(optimizer_names())), optimizer=name)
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
                f"{validate.show(options[key])}; a local step is one gradient: give "
                "the iterations of a round as steps"
            )
    try:
        if name in BY_LAYER:
            arguments = optimizer_arguments(name, options, weight_decay)
            optimizer_names()[name]([torch.zeros(2, 3)], lr=0.1, **arguments)
            return
        together = _tried(name, _key(options), weight_decay)
    except (TypeError, ValueError, RuntimeError, AssertionError) as error:
        said = validate.clean(str(error).splitlines()[0] if str(error) else "")
        raise InvalidArgumentError(
            "optimizer: must accept "
            f"optimizer_options={validate.show(dict(options))}, got from {name}: "
            f"{said}; see "
            f"torch.optim.{getattr(optimizer_names()[name], '__name__', 'SGD')}"
        ) from error
    if not together:
        raise InvalidArgumentError(
            f"optimizer: must be element-wise, as adam and adamw are, got {name}, "
            "which reads entire matrices; choose another one"
        )


def optimizer_slots(
    name: str, options: Mapping[str, Any], weight_decay: float
) -> dict[str, bool]:
    """Return an optimizer's state names, each mapped to whether it is a scalar.

    Slots have shape ``(N, P)``, or ``(N, 1)`` for scalars; ``sgd`` has none here.
    """
    if name == "sgd":
        return {}
    if name in BY_LAYER:
        return {STEPS: True} | {f"{SLOT}{key}": False for key in BY_LAYER[name]}
    return {STEPS: True} | _probe_slots(name, _key(options), weight_decay)


@contextmanager
def some_rows(
    rows: Mapping[str, Tensor], which: NDArray[np.int64]
) -> Iterator[dict[str, Tensor]]:
    """Yield copies of selected peers' rows and write them back afterwards."""
    devices = {each.device for each in rows.values()}
    index = {device: to_device(which, device) for device in devices}
    some = {name: each[index[each.device]] for name, each in rows.items()}
    yield some
    for name, each in some.items():
        rows[name][index[each.device]] = each


class RowOptimizer:
    """Runs one step of an element-wise torch optimizer for several peers."""

    def __init__(
        self, name: str, options: Mapping[str, Any], weight_decay: float
    ) -> None:
        """Set up an optimizer whose name and options pass ``check_optimizer``."""
        self._kind = optimizer_names()[name]
        self._options = optimizer_arguments(name, options, weight_decay)
        self._slots = _probe_slots(name, _key(options), weight_decay)

    def step(self, rows: Mapping[str, Tensor], rate: float) -> None:
        """Apply one optimizer step to several peers, in place.

        ``rows`` holds ``params`` and ``gradient``, shape ``(k, P)``, and the optimizer
          state, k rows per entry. All but the gradient are updated.
        """
        taken = rows[STEPS][:, 0].to("cpu", copy=True)
        for steps in taken.unique().tolist():  # nearly always a single value
            same = taken == steps
            if bool(same.all()):
                self._together(rows, steps > 0, rate)
                return
            with some_rows(rows, np.flatnonzero(same.numpy())) as some:
                self._together(some, steps > 0, rate)

    def _together(self, rows: Mapping[str, Tensor], begun: bool, rate: float) -> None:
        """Apply one step to peers that have equal step counts."""
        leaf = rows["params"].detach()
        leaf.grad = rows["gradient"]
        optimizer = self._kind([leaf], lr=rate, **self._options)
        if begun:
            # The device on which torch stores scalars such as the step count.
            there = self._options.get("fused") or self._options.get("capturable")
            place = leaf.device if there else torch.device("cpu")
            optimizer.state[leaf] = {
                name.removeprefix(SLOT): rows[name][0, 0].to(place, copy=True)
                if is_number
                else rows[name]
                for name, is_number in self._slots.items()
            }
        optimizer.step()
        for name in self._slots:
            new = optimizer.state[leaf][name.removeprefix(SLOT)]
            if new is not rows[name]:
                rows[name].copy_(torch.as_tensor(new))
        if STEPS not in self._slots:
            rows[STEPS].add_(1)


def optimizer_arguments(
    name: str, options: Mapping[str, Any], weight_decay: float
) -> dict[str, Any]:
    """Return the optimizer's constructor arguments other than the learning rate."""
    taken = inspect.signature(optimizer_names()[name]).parameters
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


def _key(options: Mapping[str, Any]) -> tuple[tuple[str, Any], ...]:
    return tuple(
        (key, tuple(value) if isinstance(value, list) else value)
        for key, value in sorted(options.items())
    )


@cache
def _probe_slots(
    name: str, options: tuple[tuple[str, Any], ...], weight_decay: float
) -> dict[str, bool]:
    """Find an optimizer's state by a trial step; see ``optimizer_slots``."""
    rows = torch.ones(2, 3)
    rows.grad = torch.ones(2, 3)
    kind = optimizer_names()[name]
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
def _tried(
    name: str, options: tuple[tuple[str, Any], ...], weight_decay: float
) -> bool:
    """Return whether two peers get equal results batched and alone, over 3 steps."""
    draws = torch.Generator().manual_seed(0)
    start = torch.randn(2, 6, generator=draws)
    gradients = [torch.randn(2, 6, generator=draws) for _ in range(3)]

    def moved(which: slice) -> Tensor:
        rows = start[which].clone()
        build = optimizer_names()[name]
        arguments = optimizer_arguments(name, dict(options), weight_decay)
        optimizer = build([rows], lr=0.1, **arguments)
        for gradient in gradients:
            rows.grad = gradient[which].clone()
            optimizer.step()
        return rows

    apart = torch.cat([moved(slice(0, 1)), moved(slice(1, 2))])
    return torch.equal(moved(slice(0, 2)), apart)
