"""Loops over samples or peers for modules that ``vmap`` cannot batch.

Control flow that depends on values, ``Tensor.item`` and custom autograd functions all
work in plain PyTorch, but not under ``vmap``.
"""

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING
from weakref import WeakSet

import torch
from torch import Tensor
from torch.func import grad_and_value, vmap

from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.models.modules.explicit_generator_dropout import dropout_generator

if TYPE_CHECKING:
    from dfl_unlearn.models.flat import FlatModel


_log = logging.getLogger(__name__)
_ANNOUNCED: "WeakSet[object]" = WeakSet()


def batched_or_looped[Result](
    model: "FlatModel", batched: Callable[[], Result], looped: Callable[[], Result]
) -> Result:
    """Return ``batched()``, or ``looped()`` if that fails; a model says so once.

    Every call tries both in turn, so a result never depends on earlier calls. An error
    that has nothing to do with ``vmap`` is raised again by the loop.
    """  # noqa: DOC501
    generator = dropout_generator()
    state = None if generator is None else generator.get_state()
    try:
        return batched()
    except (RuntimeError, TypeError, ValueError) as error:
        if isinstance(error, DflUnlearnError | torch.OutOfMemoryError):
            raise  # a result must not depend on the free memory
        cause = str(error).partition("\n")[0][:160]
    if generator is not None and state is not None:
        generator.set_state(state)
    result = looped()
    module = next(model.modules())[1]  # shared by the copies of a model
    if module not in _ANNOUNCED:
        _ANNOUNCED.add(module)
        _log.warning(
            "model: cannot be batched by vmap (%r), so samples or peers are processed "
            "one at a time, which is slower",
            cause,
        )
    return result


def per_sample_gradients(
    model: "FlatModel", params: Tensor, inputs: Tensor, labels: Tensor
) -> tuple[Tensor, Tensor]:
    """Return each sample's gradient ``(B, P)`` and loss ``(B,)``, without l2."""

    def loss(row: Tensor, x: Tensor, label: Tensor) -> Tensor:
        return model.sample_losses(row, (x[None], label[None]))[0]

    def batched() -> tuple[Tensor, Tensor]:
        each = vmap(grad_and_value(loss), (None, 0, 0), randomness="different")
        gradients, losses = each(params, inputs, labels)
        return gradients, losses

    @torch.enable_grad()
    def looped() -> tuple[Tensor, Tensor]:
        leaf = params.detach().requires_grad_()
        gradients = leaf.new_empty(len(inputs), len(leaf))
        losses = leaf.new_empty(len(inputs))
        for k, sample in enumerate(zip(inputs, labels, strict=True)):
            value = loss(leaf, *sample)
            gradients[k], losses[k] = (
                torch.autograd.grad(value, leaf)[0],
                value.detach(),
            )
        return gradients, losses

    # Language models never support vmap.
    return looped() if model.reads_texts else batched_or_looped(model, batched, looped)
