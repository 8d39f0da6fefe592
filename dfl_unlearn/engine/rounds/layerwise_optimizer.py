"""Local steps with ``torch.optim`` optimizers that need entire layers, per peer.

A peer's optimizer object exists for one round. Between rounds its state is stored in
slots shaped like the parameters, with each layer's state at the start of that layer's
segment.

- ``muon`` applies to matrices; other parameters use AdamW at the same learning rate.
- ``lbfgs`` keeps no state between rounds, because averaging moves a peer by a step
  other than the one that its next curvature pair would assume.
- ``sparseadam`` updates only the coordinates with a nonzero gradient.
"""

from collections.abc import Iterable, Mapping
from math import prod
from typing import Any

import torch
from torch import Tensor

from dfl_unlearn._core.optimizer_step import step_optimizer
from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.engine.rounds.optimizer_options import (
    SLOT,
    STEPS,
    optimizer_arguments,
    torch_optimizers_by_name,
)
from dfl_unlearn.models.flat import Segment


class LayerOptimizer:
    """Runs the optimizer steps of one peer in one round."""

    def __init__(
        self,
        local: LocalSteps,
        segments: Iterable[Segment],
        *,
        row: Mapping[str, Tensor],
        rate: float,
    ) -> None:
        """Resume from the peer's ``params`` and slots, ``(P,)`` or ``(1,)`` each."""
        self._name, self._steps = local.optimizer, row[STEPS]
        self._layers = [(s, s.view(row["params"]).detach()) for s in segments]
        taken = int(self._steps[0])
        groups: dict[str, dict[Tensor, dict[str, Any]]] = {}
        for segment, leaf in self._layers:
            name = "adamw" if self._name == "muon" and leaf.ndim != 2 else self._name
            # All of these optimizers start from zeros and update their state in place.
            state: dict[str, Any] = {
                key: row[SLOT + key].narrow(0, segment.offset, prod(shape)).view(shape)
                for key, shape in _state_shapes(name, segment.shape).items()
            }
            state["step"] = taken if name == "sparseadam" else torch.tensor(1.0 * taken)
            groups.setdefault(name, {})[leaf] = state
        self._optimizers = []
        for name, states in groups.items():
            options = local.optimizer_options if name == self._name else {}
            arguments = optimizer_arguments(name, options, local.weight_decay)
            optimizer = torch_optimizers_by_name()[name](
                list(states), lr=rate, **arguments
            )
            optimizer.state.update(states)
            self._optimizers.append(optimizer)

    def step(self, gradient: Tensor) -> None:
        """Update the peer's parameters in place from a gradient of shape ``(P,)``."""
        for segment, leaf in self._layers:
            part = segment.view(gradient)
            leaf.grad = part.to_sparse() if self._name == "sparseadam" else part
        for optimizer in self._optimizers:
            # lbfgs requires a loss, which a single iteration does not use.
            step_optimizer(optimizer, lambda: 0.0)
        self._steps.add_(1)


def _state_shapes(name: str, shape: tuple[int, ...]) -> dict[str, tuple[int, ...]]:
    """Return the shapes of an optimizer's state for a parameter of a given shape."""
    if name == "adafactor" and len(shape) > 1:
        return {"row_var": (*shape[:-1], 1), "col_var": (*shape[:-2], 1, shape[-1])}
    keys = {"adafactor": ("variance",), "lbfgs": (), "muon": ("momentum_buffer",)}
    return dict.fromkeys(keys.get(name, ("exp_avg", "exp_avg_sq")), shape)
