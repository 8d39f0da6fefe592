"""Display names of a sweep's axes, e.g. ``epsilon`` for ``unlearning.0.epsilon``."""

import re
from collections.abc import Mapping, Sequence
from typing import Any

from dfl_unlearn.reporting.results.dotted_settings import entry_at

FAULTS = "training.faults.models"
LOSS_RATE = f"{FAULTS}.message-loss.p"
_WORDS = {
    f"{FAULTS}.use": "fault",
    LOSS_RATE: "loss rate",
    "topology.n": "peers",
    "data.dataset": "dataset",
    "data.alpha": "alpha of the partition",
    "model.l2": "l2 penalty",
    "training.local.steps": "local steps",
    "training.local.epochs": "local epochs",
    "training.local.lr_schedule": "learning rate schedule",
    "unlearning": "protocols",
    "forget": "request",
    "forget.0": "request",
}


def axis_display_names(axes: Sequence[str], plan: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the shortest unambiguous display name of each axis.

    This is the setting alone (``epsilon``), else the setting with its owner (``epsilon
    of rr-du``), else the axis as written in the sweep file.
    """
    short = [_axis_display_name(axis, plan, whose=False) for axis in axes]
    longer = [
        _axis_display_name(axis, plan, whose=short.count(name) > 1)
        for axis, name in zip(axes, short, strict=True)
    ]
    return tuple(
        axis if longer.count(name) > 1 else name
        for axis, name in zip(axes, longer, strict=True)
    )


def axis_value_text(value: object) -> str:
    """Return an axis value as text."""
    if isinstance(value, bool):
        return str(value).lower()
    return f"{value:g}" if isinstance(value, float) else str(value)


def varies_epsilon(axis: str) -> bool:
    """Return whether an axis sets an epsilon."""
    return any(
        field.strip().endswith((".epsilon", "-epsilon")) for field in axis.split(",")
    )


def chooses_protocol(axis: str) -> bool:
    """Return whether an axis's values are protocols, not settings."""
    return re.fullmatch(r"unlearning(\.\d+(\.use)?)?", axis) is not None


def protocol_at_plan_index(place: int, plan: Mapping[str, Any]) -> str:
    """Return the protocol at an index of the plan's ``unlearning``, or ""."""
    forms = plan.get("base", {}).get("unlearning", ())
    return str(forms[place].get("use")) if place < len(forms) else ""


def with_fault_kind(field: str, experiment: Any) -> str:
    """Return a dotted field in which a fault's kind replaces its place in the plan."""
    fault, _, key = field.rpartition(".")
    is_fault = fault.rpartition(".")[0] == FAULTS and key != "use"
    kind = entry_at(experiment, f"{fault}.use")
    return f"{FAULTS}.{kind}.{key}" if kind and is_fault else field


def _axis_display_name(axis: str, plan: Mapping[str, Any], *, whose: bool) -> str:
    owners: dict[str, dict[str, None]] = {}
    for field in axis.split(","):
        setting, owner = _setting_and_owner(field.strip(), plan)
        # A single letter, such as the p of a random graph, needs its owner.
        needed = owner and (whose or len(setting) == 1)
        owners.setdefault(setting, {}).update({owner: None} if needed else {})
    return " and ".join(
        f"{setting} of {' and '.join(of)}" if of else setting
        for setting, of in owners.items()
    )


def _setting_and_owner(field: str, plan: Mapping[str, Any]) -> tuple[str, str]:
    field = with_fault_kind(field, plan.get("base"))
    keys = field.removesuffix(".use").split(".")
    named = [key.replace("_", " ") for key in keys if not key.isdecimal()] or keys
    if keys[0] == "unlearning" and keys[1:] and keys[1].isdecimal():
        place = f"protocol {int(keys[1]) + 1}"
        if keys[1] == "0" and not protocol_at_plan_index(1, plan):
            place = "protocol"
        owner = protocol_at_plan_index(int(keys[1]), plan) or place
        return (named[-1], owner) if named[1:] else (place, "")
    owner = f"the {_WORDS.get(named[0], named[0])}" if named[1:] else ""
    if field.startswith(FAULTS) and named[4:]:
        owner = named[3]
    return _WORDS.get(field, named[-1]), owner
