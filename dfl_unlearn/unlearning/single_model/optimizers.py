"""Optimizer settings of single-model methods, applied by torch to one flat vector."""

from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidHyperparameterError

OptimizerKind = Literal["sgd", "adam", "adamw"]


@dataclass(frozen=True, kw_only=True)
class LocalOptimizer:
    """The optimizer of an unlearning method.

    Attributes:
        kind: ``sgd``, ``adam`` (decay added to the gradient) or ``adamw`` (decay of
            the parameters).
        learning_rate: Step size > 0.
        momentum: Momentum of ``sgd``, without dampening, in [0, 1).
        weight_decay: >= 0.
        betas: Moment decay rates of ``adam`` and ``adamw``.
        eps: Denominator offset of ``adam`` and ``adamw``.
    """

    kind: OptimizerKind = "sgd"
    learning_rate: float = 0.01
    momentum: float = 0.0
    weight_decay: float = 0.0
    betas: tuple[float, float] = (0.9, 0.999)
    eps: float = 1e-8

    def __post_init__(self) -> None:
        """Validate the hyperparameters."""
        wrong = InvalidHyperparameterError
        validate.one_of(("sgd", "adam", "adamw"), kind=self.kind)
        validate.number(learning_rate=self.learning_rate, above=0, error=wrong)
        validate.number(momentum=self.momentum, at_least=0, below=1, error=wrong)
        validate.number(weight_decay=self.weight_decay, at_least=0, error=wrong)
        validate.of_type(tuple, betas=self.betas)
        for beta in self.betas:
            validate.number(betas=beta, at_least=0, below=1, error=wrong)
        validate.number(eps=self.eps, above=0, error=wrong)

    def build(self, flat: Tensor, *, fused: bool = False) -> torch.optim.Optimizer:
        """Return torch's optimizer of one flat leaf, shape ``(P,)``.

        ``fused`` Adam makes one pass over the parameters instead of eight. It is eight
        times as fast on a million parameters; the last digits differ.
        """
        if self.kind == "sgd":
            return torch.optim.SGD(
                [flat],
                lr=self.learning_rate,
                momentum=self.momentum,
                weight_decay=self.weight_decay,
            )
        build = torch.optim.Adam if self.kind == "adam" else torch.optim.AdamW
        return build(
            [flat],
            lr=self.learning_rate,
            betas=self.betas,
            eps=self.eps,
            weight_decay=self.weight_decay,
            fused=fused,
        )

    def state_floats(self, size: int) -> int:
        """Return the size of the optimizer state for ``size`` parameters."""
        if self.kind == "sgd":
            return size if self.momentum else 0
        return 2 * size


def check_passes(*, epochs: object, batch_size: object, optimizer: object) -> None:
    """Check ``epochs`` >= 1, ``batch_size`` >= 1 or None, and a ``LocalOptimizer``."""
    wrong = InvalidHyperparameterError
    validate.integer(epochs=epochs, at_least=1, error=wrong)
    if batch_size is not None:
        validate.integer(batch_size=batch_size, at_least=1, error=wrong)
    validate.of_type(LocalOptimizer, optimizer=optimizer)
