"""What a module brings along from before training, and whether data made it.

Fresh draws tell nothing of earlier data; a module's own weights, from which training
may start, can. And some numbers always stay: running statistics that are frozen,
buffers, and parameters of layers that cannot draw their own. If rows of the peers went
into them, no retraining takes these out, and no program can tell from the numbers.
"""

from collections.abc import Iterator
from typing import Literal

from torch import Tensor, nn

from dfl_unlearn._base.assumption import Assumption, State

Saw = Literal["no_data", "other_data", "these_data"]

_NOTES: dict[Saw | None, tuple[State, str]] = {
    None: (
        "unknown",
        "nobody said what they were made from; for an untrained module give "
        'FlatModel.from_module(..., saw="no_data")',
    ),
    "other_data": (
        "held",
        "stated, not checked: none of the peers' rows went into them",
    ),
    "these_data": (
        "violated",
        "rows of the peers went into them and stay there whatever is forgotten",
    ),
}


def inherited(
    module: nn.Module, saw: Saw | None, *, start: bool = False
) -> Assumption | None:
    """Return what a claim takes on trust of numbers that came with a module.

    - saw: What they were made from, as the caller says; None where it does not.
    - start: Whether training starts from the module's own weights. Claims that compare
      with the one minimum of a convex objective do not rest on those.
    - returns: None where there are none, or no data went into them.
    """
    names = list(_kept(module, start))
    if not names or saw == "no_data":
        return None
    shown = ", ".join(names[:3]) + (f" and {len(names) - 3} more" if names[3:] else "")
    return _assumed(saw, shown, start=start)


def with_start(known: Assumption | None, saw: Saw | None) -> Assumption | None:
    """Return what claims on a model rest on once it was given weights to start from.

    - saw: What the weights were made from; None where nobody says.
    """
    if saw == "no_data":
        return known
    told = _assumed(saw, "a given start", start=True)
    states = ("held", "unknown", "violated")
    if known is None or states.index(told.state) >= states.index(known.state):
        return told
    return known


def undropped() -> Assumption:
    """Return what claims on a model with dropout lack: gradients without draws."""
    return Assumption(
        name="repeatable gradients",
        value="dropout in training",
        source="proven",
        state="violated",
        note="no bound here is about steps that leave numbers out; train with a rate "
        "of 0 for a claim",
    )


def _assumed(saw: Saw | None, shown: str, *, start: bool) -> Assumption:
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


def _kept(module: nn.Module, start: bool) -> Iterator[str]:
    """Yield the names of numbers that data may have made and training does not redraw.

    All zeros or all ones, with which layers begin, are none; a mask may be one.
    """
    for name, layer in module.named_modules():
        draws = not start and (
            hasattr(layer, "reset_parameters") or hasattr(layer, "_reset_parameters")
        )
        own = [] if draws else list(layer.named_parameters(recurse=False))
        for key, value in (*own, *layer.named_buffers(recurse=False)):
            if key != "num_batches_tracked" and not _plain(value.detach()):
                yield f"{name}.{key}" if name else key


def _plain(value: Tensor) -> bool:
    return bool((value == 0).all() or (value == 1).all())
