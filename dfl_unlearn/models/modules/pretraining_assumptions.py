"""Assumptions about the provenance of a module's existing weights and constants.

Freshly drawn parameters reveal nothing about earlier data, but a module's existing
weights can. Some values always persist: frozen running statistics, buffers, and
parameters of layers without an initializer. If they depend on the peers' samples,
retraining does not remove that dependence, and it cannot be detected from the values.
"""

from collections.abc import Iterator
from typing import Literal

from torch import Tensor, nn

from dfl_unlearn._core.assumption import Assumption, State

Saw = Literal["no_data", "other_data", "these_data"]

_NOTES: dict[Saw | None, tuple[State, str]] = {
    None: (
        "unknown",
        "their origin was not stated; for an untrained module use "
        'FlatModel.from_module(..., saw="no_data")',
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
    module: nn.Module, saw: Saw | None, *, start: bool = False
) -> Assumption | None:
    """Return the assumption about a module's existing values, if one is needed.

    None is needed if there are no such values or they do not depend on data. ``saw`` is
    the data that produced them, if stated. ``start`` says whether training starts from
    them; guarantees relative to the unique minimum of a convex objective do not depend
    on that.
    """
    names = list(_non_reinitialized_value_names(module, start))
    if not names or saw == "no_data":
        return None
    shown = ", ".join(names[:3]) + (f" and {len(names) - 3} more" if names[3:] else "")
    return _make_assumption(saw, shown, start=start)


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


def _make_assumption(saw: Saw | None, shown: str, *, start: bool) -> Assumption:
    state, note = _NOTES[saw]
    return Assumption(
        name="weights and constants of the model"
        if start
        else "constants of the model",
        value=shown,
        source="assumed",
        state=state,
        note=note,
    )


def _non_reinitialized_value_names(module: nn.Module, start: bool) -> Iterator[str]:
    """Yield the names of values that may depend on data and are not reinitialized.

    All-zero and all-one tensors, the defaults of layers, are skipped; a mask is not.
    """
    for name, layer in module.named_modules():
        draws = not start and (
            hasattr(layer, "reset_parameters") or hasattr(layer, "_reset_parameters")
        )
        own = [] if draws else list(layer.named_parameters(recurse=False))
        for key, value in (*own, *layer.named_buffers(recurse=False)):
            if key != "num_batches_tracked" and not _is_zeros_or_ones(value.detach()):
                yield f"{name}.{key}" if name else key


def _is_zeros_or_ones(value: Tensor) -> bool:
    return bool((value == 0).all() or (value == 1).all())
