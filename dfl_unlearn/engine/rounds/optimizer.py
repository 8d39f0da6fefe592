"""Local steps by an optimizer of ``torch.optim``, for all peers of a chunk at once.

Most of torch's optimizers treat every number of a parameter by itself. So one of them
on the rows of several peers is one per peer, and its state is a row per peer as well:
slots that stay at the peer, are kept in checkpoints and are lost in a simulated crash.
Which they are, and whether an optimizer is of this kind, is found by trying it once.
The others are taken peer by peer: see ``layer_optimizer``.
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
STEPS = f"{SLOT}step"  # how many steps a peer has taken, a column
BY_LAYER: Mapping[str, tuple[str, ...]] = {
    "adafactor": ("row_var", "col_var", "variance"),
    "lbfgs": (),
    "muon": ("momentum_buffer", "exp_avg", "exp_avg_sq"),
    "sparseadam": ("exp_avg", "exp_avg_sq"),
}
"""Optimizers that cannot take the rows of several peers -> what they keep."""

# A step is one gradient, in every count of costs.
_ONE_GRADIENT = {"max_iter": 1, "line_search_fn": None}


def optimizer_names() -> dict[str, Any]:
    """Return the optimizers of ``torch.optim`` by their names in lower case."""
    # With a name of its own: whatever follows sgd takes momentum for the heavy ball.
    return {"nesterov": partial(torch.optim.SGD, momentum=0.9, nesterov=True)} | {
        name.lower(): kind
        for name, kind in vars(torch.optim).items()
        if isinstance(kind, type)
        and issubclass(kind, torch.optim.Optimizer)
        and kind is not torch.optim.Optimizer
    }


def optimizer_name(given: Any) -> Any:
    """Return ``adam`` for ``Adam`` and for ``torch.optim.Adam``; others as they are."""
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
    """Refuse an optimizer that cannot take the local steps of peers."""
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
            f"optimizer: must take the local steps with optimizer_options="
            f"{validate.show(dict(options))}, got from {name}: {said}; see "
            f"torch.optim.{getattr(optimizer_names()[name], '__name__', 'SGD')}"
        ) from error
    if not together:
        raise InvalidArgumentError(
            f"optimizer: must treat every number by itself, as adam and adamw do, got "
            f"{name}, which reads whole matrices; choose another one"
        )


def optimizer_slots(
    name: str, options: Mapping[str, Any], weight_decay: float
) -> dict[str, bool]:
    """Return an optimizer's state by name, and whether it is one number per peer.

    - returns: Slots of shape ``(N, P)``, or ``(N, 1)`` for numbers; sgd has none here.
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
    """Give copies of some peers' rows for a block, and put them back after it."""
    devices = {each.device for each in rows.values()}
    index = {device: to_device(which, device) for device in devices}
    some = {name: each[index[each.device]] for name, each in rows.items()}
    yield some
    for name, each in some.items():
        rows[name][index[each.device]] = each


class RowOptimizer:
    """Takes one step of some peers with an optimizer of ``torch.optim``."""

    def __init__(
        self, name: str, options: Mapping[str, Any], weight_decay: float
    ) -> None:
        """Take a name that ``check_optimizer`` accepts, and its arguments."""
        self._kind = optimizer_names()[name]
        self._options = optimizer_arguments(name, options, weight_decay)
        self._slots = _probe_slots(name, _key(options), weight_decay)

    def step(self, rows: Mapping[str, Tensor], rate: float) -> None:
        """Move some peers' parameters against their gradients, in place.

        - rows: ``params`` and ``gradient``, shape ``(k, P)``, and the slots, k rows
          each; all but the gradient are written to.
        """
        taken = rows[STEPS][:, 0].to("cpu", copy=True)
        for steps in taken.unique().tolist():  # nearly always the same for all
            same = taken == steps
            if bool(same.all()):
                self._together(rows, steps > 0, rate)
                return
            with some_rows(rows, np.flatnonzero(same.numpy())) as some:
                self._together(some, steps > 0, rate)

    def _together(self, rows: Mapping[str, Tensor], begun: bool, rate: float) -> None:
        """Take the next step of peers that have taken as many."""
        leaf = rows["params"].detach()
        leaf.grad = rows["gradient"]
        optimizer = self._kind([leaf], lr=rate, **self._options)
        if begun:
            # Where torch keeps single numbers, such as the count of steps.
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
    """Return what torch's class is called with, besides the learning rate."""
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
    """Return the slots of an optimizer; see ``optimizer_slots``."""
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
    """Tell whether two peers get the same together as each alone, in three steps."""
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
