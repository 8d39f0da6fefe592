"""Dropout under ``vmap``, with the masks that each peer would draw on its own.

The masks come from the generators of ``per_peer_dropout``. ``vmap`` rejects all other
random draws, so a module that makes any falls back to the loop.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from dfl_unlearn.models.modules.explicit_generator_dropout import (
    dropout_enabled,
    peer_dropout_generators,
    training_mode_if_dropout,
)


@contextmanager
def batched_training_mode(module: nn.Module) -> Iterator[None]:
    """Put an exclusively used module in the mode for the peers' batched steps."""
    unused = (
        dropout_enabled(torch.Generator())
        if peer_dropout_generators()
        else nullcontext()
    )
    with unused, training_mode_if_dropout(module, torch.device("cpu"), own=True):
        yield


class PerPeerDropoutMode(TorchFunctionMode):
    """Intercepts the call made by ``nn.Dropout`` inside a ``vmap`` over peers."""

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        """Apply per-peer dropout, and pass other functions through."""
        if func is functional.dropout and kwargs["training"] and 0 < kwargs["p"] < 1:
            (x,) = args
            mask = _DropoutMask.apply(x.detach(), 1 - kwargs["p"])
            return x.mul_(mask) if kwargs["inplace"] else x * mask
        return func(*args, **(kwargs or {}))


class _DropoutMask(torch.autograd.Function):
    """A mask of 0 or 1 / keep probability, defined only through its ``vmap`` rule."""

    @staticmethod
    def forward(x: Tensor, kept: float) -> Tensor:
        raise RuntimeError("vmap: dropout on numbers that all peers have in common")

    @staticmethod
    def setup_context(ctx: Any, inputs: Any, output: Tensor) -> None:
        ctx.mark_non_differentiable(output)

    @staticmethod
    def vmap(info: Any, axes: Any, x: Tensor, kept: float) -> tuple[Tensor, int]:
        peers = x.movedim(axes[0], 0)
        one = torch.empty_like(peers[0])  # torch draws in memory order
        masks = x.new_empty_strided(peers.shape, (one.numel(), *one.stride()))
        for mask, generator in zip(
            masks, peer_dropout_generators()[: len(masks)], strict=True
        ):
            mask.bernoulli_(kept, generator=generator)
        return masks.div_(kept), 0
