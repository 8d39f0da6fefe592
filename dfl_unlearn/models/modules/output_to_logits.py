"""Conversion of a single output per sample to the standard prediction format.

Metrics, attacks and methods expect one score per class, or ``(B,)`` values for a
regression. With a custom loss, only the loss determines what a single output means.
"""

import logging
from collections.abc import Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Literal
from weakref import WeakSet

import torch
from torch import Tensor, nn

from dfl_unlearn._core.context_variables import temporarily_set
from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.models.modules.rules import rules_of

Meaning = Literal["logit", "probability", "number", "target"]

FIRST = "_logits_come_first"
"""The mark that ``accepting_first_output`` leaves on a module."""
SELECTED = "_selected_logits"

_log = logging.getLogger(__name__)
_TASK: ContextVar[tuple[object, int] | None] = ContextVar("task", default=None)
_ANNOUNCED: WeakSet[object] = WeakSet()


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


def select_logits(module: nn.Module, logits: int | str) -> None:
    """Make ``extract_logits`` take this element, key or attribute of the output."""
    vars(module)[SELECTED] = logits


def has_selected_logits(module: nn.Module) -> bool:
    """Return whether ``select_logits`` was called."""
    return SELECTED in vars(module)


def accepting_first_output(given: object, outputs: int) -> AbstractContextManager[None]:
    """Let modules that run in this block keep a tuple's first element as their logits.

    It must have this many ``outputs``: one per class or label, or 0 for a regression.
    There is one warning for the model that the user has ``given``.
    """
    return temporarily_set(_TASK, (given, outputs))


def _mark_if_logits_come_first(answer: Any, module: nn.Module) -> None:
    if (task := _TASK.get()) is None or not isinstance(answer, tuple | list):
        return
    given, outputs = task
    first, *others = (
        part.shape[1:] if isinstance(part, Tensor) and part.ndim else None
        for part in answer
    )
    # A single output fits two classes or a regression, unless another element does.
    fitting = {(), (1,), (outputs,)}
    single = outputs in (0, 2) and first in fitting and fitting.isdisjoint(others)
    if first != (outputs,) and not single:
        return
    vars(module)[FIRST] = True
    if given not in _ANNOUNCED:
        _ANNOUNCED.add(given)
        _log.warning(
            "model: returns several values, and is trained on the first; confirm or "
            "change that with FlatModel.from_module(module, loss, logits=0)"
        )


def extract_logits(answer: Any, module: nn.Module) -> Tensor:
    """Extract the logits from a module's return value.

    Unless ``select_logits`` has chosen, it must be a tensor, an object or mapping with
    ``logits`` (as in transformers) or ``out`` (as in torchvision), or hold one tensor.
    For other tuples, see ``accepting_first_output``.

    Raises:
        UnsupportedModelError: If the logits are ambiguous or absent.
    """
    if isinstance(answer, Tensor):
        return answer
    parts: Mapping[Any, Any] = getattr(answer, "__dict__", {})
    if isinstance(answer, Mapping):
        parts = answer
    elif isinstance(answer, tuple | list):
        parts = dict(enumerate(answer))
    takes_first = "first-output" in rules_of(module)
    choice = None if takes_first else vars(module).get(SELECTED)
    if choice is None and FIRST in vars(module):
        choice = 0
    if isinstance(choice, int):
        values = list(parts.values())
        logits = values[choice] if -len(values) <= choice < len(values) else None
    elif choice is not None:
        logits = parts.get(choice, getattr(answer, choice, None))
    elif (logits := getattr(answer, "logits", None)) is None:
        logits = parts.get("logits", parts.get("out"))
        candidates = [  # a scalar, such as an auxiliary loss, cannot be the logits
            part
            for part in parts.values()
            if part is not None
            and (len(parts) == 1 or getattr(part, "shape", None) != ())
        ]
        if logits is None and len(candidates) == 1:
            logits = candidates[0]
        elif logits is None and takes_first:
            logits = parts.get(0)
        elif logits is None and candidates:
            _mark_if_logits_come_first(answer, module)
            logits = parts.get(0) if FIRST in vars(module) else None
    if isinstance(logits, Tensor):
        return logits
    shapes = [
        f"logits={key!r} has the shape {tuple(part.shape[1:])} per sample"
        for key, part in parts.items()
        if isinstance(part, Tensor)
    ]
    if not shapes:
        raise UnsupportedModelError(
            "module: must return a tensor, or something with logits, got "
            f"{type(answer).__name__}; return the logits from forward"
        )
    raise UnsupportedModelError(
        f"logits: must select a tensor of the {type(answer).__name__} that the module "
        f"returns, got {choice!r}; give it to FlatModel.from_module(module, loss, "
        f"logits=...), where {', '.join(shapes[:10])}"
    )
