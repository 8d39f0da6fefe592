"""Conversion of a single output per sample to the standard prediction format.

Metrics, attacks and methods expect one score per class, or ``(B,)`` values for a
regression. With a custom loss, only the loss determines what a single output means.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor

from dfl_unlearn.errors import UnsupportedModelError

Meaning = Literal["logit", "probability", "number", "target"]


@dataclass(frozen=True, kw_only=True)
class SingleOutput:
    """The meaning and shape of a model's single output per sample.

    Attributes:
        meaning: ``logit``: class 1 if above 0. ``probability`` of class 1, or
            ``number`` trained towards the labels 0 and 1: class 1 if above 1/2.
            ``target``: a regression value.
        column: Whether outputs are ``(B, 1)``; else ``(B,)``.
    """

    meaning: Meaning
    column: bool

    def to_predictions(self, outputs: Tensor) -> Tensor:
        """Convert outputs to logits ``[0, z]``, or to regression values.

        Outputs are ``(..., B, 1)`` or ``(..., B)``; the result is ``(..., B, 2)``, or
        ``(..., B)`` for a regression.
        """
        z = outputs[..., 0] if self.column else outputs
        if self.meaning == "target":
            return z
        if self.meaning == "probability":
            z = torch.logit(z, eps=torch.finfo(z.dtype).eps)
        elif self.meaning == "number":
            z = z - 0.5
        return torch.stack([torch.zeros_like(z), z], dim=-1)

    def to_raw_outputs(self, found: Tensor) -> Tensor:
        """Convert predictions to raw outputs; the inverse of ``to_predictions``."""
        z = found if self.meaning == "target" else found[..., 1]
        if self.meaning == "probability":
            z = z.sigmoid()
        elif self.meaning == "number":
            z = z + 0.5
        return z[..., None] if self.column else z


def extract_logits(answer: Any) -> Tensor:
    """Extract the logits from a module's return value.

    It may be a tensor, an object or mapping with ``logits`` (as in transformers), or a
      tuple whose first element is the logits.
    """
    if isinstance(answer, Tensor):
        return answer
    found = getattr(answer, "logits", None)
    if found is None and isinstance(answer, Mapping):
        found = answer.get("logits", answer.get("out"))
        if found is None and len(answer) == 1:
            (found,) = answer.values()
    elif found is None and isinstance(answer, tuple | list) and answer:
        found = answer[0]
    if isinstance(found, Tensor):
        return found
    raise UnsupportedModelError(
        "module: must return a tensor, or something with logits, got "
        f"{type(answer).__name__}; return the logits from forward"
    )
