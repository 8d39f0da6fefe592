"""Dropout that draws from a given generator, and only while one is given.

A model stays a function of its parameters: wherever it is called without ``dropping``,
that is everywhere but in the steps of training, it leaves nothing out. Layers of torch
and of other libraries draw in training mode, from torch's global generator: inside
``dropping`` a module is put into that mode and its draws come from the given one.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from dfl_unlearn._base import validate
from dfl_unlearn.models.modules.initial import drawing_from

_GENERATOR: ContextVar[torch.Generator | None] = ContextVar("dropout", default=None)
_TURNS: ContextVar[Sequence[torch.Generator]] = ContextVar("turns", default=())


@contextmanager
def dropping(generator: torch.Generator) -> Iterator[None]:
    """Let models that are called inside leave numbers out.

    - generator: Draws which ones; on the CPU.
    """
    token = _GENERATOR.set(generator)
    try:
        yield
    finally:
        _GENERATOR.reset(token)


@contextmanager
def dropping_by_turns(generators: Sequence[torch.Generator]) -> Iterator[None]:
    """Let models of several peers leave numbers out, each by its own draws.

    - generators: One per peer, in the order of ``peer_turn``; none leaves nothing out.
    """
    token = _TURNS.set(generators)
    try:
        yield
    finally:
        _TURNS.reset(token)


def peer_draws() -> Sequence[torch.Generator]:
    """Return the generators that ``dropping_by_turns`` was given; none outside it."""
    return _TURNS.get()


@contextmanager
def peer_turn(peer: int) -> Iterator[None]:
    """Call the model for one of the peers that ``dropping_by_turns`` was given."""
    generators = _TURNS.get()
    if not generators:
        yield
        return
    with dropping(generators[peer]):
        yield


@contextmanager
def acting(
    module: nn.Module, device: torch.device, *, own: bool = False
) -> Iterator[None]:
    """Let a module's random layers draw, if a generator is given.

    Statistics of batches stay the constants that they are.

    - module: In evaluation mode; it is in that mode again afterwards.
    - own: Whether it is called in no other way. Then it keeps its mode until a call
      needs the other one, since changing it takes a tenth of a small model's step.
    """
    generator = _GENERATOR.get()
    if generator is None:
        if own:
            module.eval()
        yield
        return
    if not (own and module.training):
        module.train()
        for part in module.modules():
            if isinstance(part, _BatchNorm):
                part.eval()
    try:
        with drawing_from(generator, device):
            yield
            # What was drawn here is not drawn again.
            generator.set_state(torch.get_rng_state())
    finally:
        if not own:
            module.eval()


class Dropout(nn.Module):
    """Set a share of the numbers to 0 and scale the others up, in training only.

    Attributes:
        rate: Share in [0, 1).
    """

    def __init__(self, rate: float) -> None:
        """Take the share."""
        super().__init__()
        validate.number(rate=rate, at_least=0, below=1)
        self.rate = rate

    @property
    def draws(self) -> torch.Generator | None:
        """Where masks come from; None where nothing is left out."""
        return _GENERATOR.get() if self.rate else None

    def forward(self, x: Tensor) -> Tensor:
        """Return the numbers that are left, same shape."""
        generator = self.draws
        if generator is None:
            return x
        kept = torch.rand(x.shape, generator=generator) >= self.rate
        return x * kept.to(x) / (1 - self.rate)
