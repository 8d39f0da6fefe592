"""Assumptions about the provenance of a module's existing weights and constants.

Freshly drawn parameters reveal nothing about earlier data, but a module's existing
weights can. Some values always persist: frozen running statistics, buffers, arrays held
as attributes, constants of the loss, and parameters that no initializer draws. If they
depend on the peers' samples, retraining does not remove that dependence, and it cannot
be detected from the values. Others, such as plain numbers, cannot even be found, so a
statement that the model has seen data always becomes an assumption.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from dfl_unlearn._core.assumption import Assumption, State
from dfl_unlearn.models.modules.initialization import parameters_kept_by_reset

Saw = Literal["no_data", "other_data", "these_data"]
Array = Tensor | NDArray[Any]

_MODULE_INTERNALS = frozenset(vars(nn.Module()))

_NOTES: dict[Saw | None, tuple[State, str]] = {
    None: (
        "unknown",
        "their origin was not stated; if they are untrained, use "
        '{}(..., saw="no_data")',
    ),
    "other_data": (
        "held",
        "stated, not checked: they do not depend on the peers' samples",
    ),
    "these_data": (
        "violated",
        "they depend on the peers' samples, which unlearning does not change",
    ),
}


def existing_weights_assumption(
    module: nn.Module,
    saw: Saw | None,
    *,
    start: bool = False,
    loss: object = None,
    statistics: Iterable[str] = (),
) -> Assumption | None:
    """Return the assumption about a module's existing values, if one is needed.

    ``saw`` is the data that produced them, if stated. No assumption is needed for
    ``no_data``, or if nothing is stated and no such value is found. ``start`` says
    whether training starts from the module's weights; guarantees relative to the unique
    minimum of a convex objective do not depend on that. ``loss`` is the custom loss.
    ``statistics`` names the buffers that are trained, and reset with the weights.
    """
    if saw == "no_data":
        return None
    weights = dict(module.named_parameters())
    kept = weights if start else parameters_kept_by_reset(module)
    values: list[tuple[str, Array]] = [(name, weights[name]) for name in kept]
    seen = set(map(id, weights.values()))
    seen.update(() if start else map(id, map(module.get_buffer, statistics)))
    values += [*_held_arrays(module, "", seen), *_held_arrays(loss, "loss", seen)]
    names = [name for name, value in values if _may_depend_on_data(name, value)]
    if not names and saw is None:
        return None
    return _make_assumption(saw, _abbreviate(names) or "as stated by saw", start=start)


def base_model_assumption(saw: Saw | None, kind: str) -> Assumption | None:
    """Return the assumption about what a language model of class ``kind`` inherits."""
    if saw == "no_data":
        return None
    return _make_assumption(saw, "base model and tokenizer", start=True, told_to=kind)


def updated_buffers_assumption(names: Sequence[str]) -> Assumption:
    """Return the violated assumption that calling a module leaves its buffers alone."""
    return Assumption(
        name="constants of the model",
        value=_abbreviate(names),
        source="proven",
        state="violated",
        note="the module updates these buffers whenever it runs, and unlearning does "
        "not reset them; use a layer without running statistics, such as GroupNorm",
    )


def with_initial_weights_assumption(
    known: Assumption | None, saw: Saw | None
) -> Assumption | None:
    """Return the worse of ``known`` and the assumption on new initial weights.

    ``saw`` is the data that produced the weights, or None if not stated.
    """
    if saw == "no_data":
        return known
    told = _make_assumption(saw, "user-supplied initial parameters", start=True)
    states = ("held", "unknown", "violated")
    if known is None or states.index(told.state) >= states.index(known.state):
        return told
    return known


def dropout_assumption() -> Assumption:
    """Return the violated assumption of deterministic gradients, for dropout."""
    return Assumption(
        name="repeatable gradients",
        value="dropout in training",
        source="proven",
        state="violated",
        note="no bound here covers steps with dropout; train with a dropout rate of 0 "
        "for a guarantee",
    )


def coupled_samples_assumption(cause: str) -> Assumption:
    """Return the violated assumption that a step is a sum over single samples."""
    return Assumption(
        name="independent samples in a batch",
        value=cause,
        source="proven",
        state="violated",
        note="no bound here covers running statistics, or steps in which a sample's "
        "gradient may depend on the others; use retrain or noisy-fine-tune, or "
        "batch_norm='replace' and a loss that returns one value per sample",
    )


def _make_assumption(
    saw: Saw | None, shown: str, *, start: bool, told_to: str = "FlatModel.from_module"
) -> Assumption:
    state, note = _NOTES[saw]
    return Assumption(
        name="weights and constants of the model"
        if start
        else "constants of the model",
        value=shown,
        source="assumed",
        state=state,
        note=note.format(told_to),
    )


def _abbreviate(names: Sequence[str]) -> str:
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if names[3:] else "")


def _held_arrays(
    holder: object, name: str, seen: set[int]
) -> Iterator[tuple[str, Array]]:
    """Yield the arrays in modules and containers by name, except those in ``seen``."""
    if id(holder) in seen:
        return
    seen.add(id(holder))
    parts: Mapping[Any, object] = {}
    if isinstance(holder, Tensor | np.ndarray):
        yield name, holder
    elif isinstance(holder, nn.Module):
        own = {k: v for k, v in vars(holder).items() if k not in _MODULE_INTERNALS}
        parts = {**holder._parameters, **holder._buffers, **own, **holder._modules}
    elif isinstance(holder, Mapping):
        parts = holder
    elif isinstance(holder, list | tuple):
        parts = dict(enumerate(holder))
    for key, part in parts.items():
        yield from _held_arrays(part, f"{name}.{key}" if name else str(key), seen)


def _may_depend_on_data(name: str, value: Array) -> bool:
    """Return False for all zeros or all ones, the defaults of layers; not for masks."""
    if isinstance(value, Tensor) and value.layout != torch.strided:
        return True
    default = bool((value == 0).all() or (value == 1).all())
    return not default and not name.endswith("num_batches_tracked")
