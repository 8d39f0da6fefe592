"""The note on a protocol that removed under half of what the forget set taught."""

import math
from collections.abc import Mapping
from typing import Literal

from dfl_unlearn._core.notes import Note
from dfl_unlearn.accounting.certificate import CLAIMED

TRIGGER = "attack-success"
CLASS = "test-accuracy-gone"
DRAWN, FRECHET = "forget-drawn", "retain-frechet"
TITLES = {
    TRIGGER: "attack success rate",
    CLASS: "forgotten-class accuracy",
    DRAWN: "forgotten class drawn",
    "forget-accuracy": "forget accuracy",
    "forget-metric": "forget metric",
    "forget-mse": "forget MSE",
    "forget-loss": "forget loss",
}
"""The scores of forgetting, the most direct first."""
WEAK_FORGETTING = "weak-forgetting"
AT_OWNER = "weak-forgetting-at-owner"
"""The kinds of the note, for the peers' mean and for one owner."""
CLEAR_DROP = 0.05
"""The least effect of retraining on a fraction that counts as a signal."""

_FRACTIONS = (TRIGGER, CLASS, DRAWN, "forget-accuracy")
_ERRORS = ("forget-loss", "forget-mse")
_LITTLE = 0.1  # of the change that retraining makes
_ENOUGH = 0.5
_ENOUGH_IF_ESTIMATED = 0.55  # leaves room for the estimate's error
_CLEAR_SAMPLES = 5
_CLEAR_RISE = 0.5
_UNCHANGED = 0.01


def forgetting_note(
    name: str,
    status: str,
    *,
    before: Mapping[str, float],
    after: Mapping[str, float],
    retrained: Mapping[str, float],
    samples: float = math.inf,
    estimated: bool = False,
    label: str = "",
    stronger: str = "",
    owner: str = "",
) -> Note | Literal[""]:
    """Return a note if a protocol changed the scores of forgetting too little, or "".

    Only a score that retraining clearly changes can show this: a sample that resembles
    others stays predictable after perfect unlearning.

    Args:
        name: The protocol's name in the table.
        status: Its certificate's status, or ``none``.
        before: Metrics of the original models, as means over the peers.
        after: Those after the protocol.
        retrained: Those of the retrained reference; empty if there is none.
        samples: Size of the forget set, so that a few samples do not count as a change.
        estimated: Whether ``retrained`` is only an estimate.
        label: The protocol's ``label``, for advice that depends on it.
        stronger: A setting of the protocol that may forget more.
        owner: The words for the peer whose scores these are; "" for the means.
    """
    known = [m for m in TITLES if m in before and m in after]
    if status in ("exact", "pending") or not known:
        return ""
    kind = AT_OWNER if owner else WEAK_FORGETTING
    if retrained.keys().isdisjoint(known):
        if owner or all(_has_too_few(metric, samples) for metric in known):
            return ""
        if status in CLAIMED or not all(_stayed(m, before[m], after[m]) for m in known):
            return ""
        return Note.advising(
            kind,
            f"{name} may have forgotten nothing: {_change(known[0], before, after)}.",
            "Retraining may score the same; compare with a retrained reference."
            f"{_network_advice(label)}",
        )
    # The share of the signal that is gone: 0 for doing nothing, 1 for retraining.
    gone = {
        m: (after[m] - before[m]) / (retrained[m] - before[m])
        for m in known
        if clearly_changed(m, before[m], retrained.get(m, math.nan), samples)
    }
    metric = next(iter(gone), "")
    # On clean samples, a classifier's small loss can double without any other effect.
    is_direct = metric != "forget-loss" or known == [metric]
    enough = _ENOUGH_IF_ESTIMATED if estimated else _ENOUGH
    if not (metric and is_direct and gone[metric] < enough):
        return ""
    change = _change(metric, before, after, owner)
    if not estimated:
        change += f", whereas retraining gives {_format(metric, retrained[metric])}"
    if status in CLAIMED:
        return Note.advising(
            kind,
            f"With {name}, {change}.",
            "One score neither confirms nor refutes a certificate; check its ε and its "
            "reference, or use 'retrain'.",
        )
    remedy = f"Try {stronger}, or use 'retrain'." if stronger else "Use 'retrain'."
    remedy += _network_advice(label)
    if estimated:
        finding = (
            f"{name} has probably not forgotten: {change}, which the retain set does "
            "not seem to explain (reference=True checks that)."
        )
    else:
        amount = "almost nothing" if gone[metric] < _LITTLE else "only in part"
        finding = f"{name} forgot {amount}: {change}."
    return Note.advising(kind, finding, remedy)


def remembered(scores: Mapping[str, float]) -> float:
    """Return the most direct score of forgetting, signed so that higher is worse."""
    metric = next((name for name in TITLES if name in scores), "")
    return scores.get(metric, 0) * (-1 if metric in _ERRORS else 1)


def _format(metric: str, value: float) -> str:
    return f"{100 * value:.1f} %" if metric in _FRACTIONS else f"{value:.3g}"


def _change(
    metric: str,
    before: Mapping[str, float],
    after: Mapping[str, float],
    owner: str = "",
) -> str:
    old = _format(metric, before[metric])
    new = _format(metric, after[metric])
    verb = "stayed at" if old == new else f"went from {old} to"
    if owner:
        return f"at {owner}, the {TITLES[metric]} {verb} {new}"
    return f"the peers' mean {TITLES[metric]} {verb} {new}"


def _stayed(metric: str, before: float, after: float) -> bool:
    scale = 1 if metric in _FRACTIONS else abs(before)
    return abs(after - before) < _UNCHANGED * scale


def _network_advice(label: str) -> str:
    """Return a remedy if the label is that of a method run only at the owners."""
    protocol, *method = label.split(".")  # a third part would name another reentry
    if protocol != "at-peer" or len(method) != 1 or method == ["original"]:
        return ""
    return (
        f" It ran only at the owners; to involve every peer, pass {method[0]!r} "
        "itself as the protocol."
    )


def clearly_changed(metric: str, before: float, again: float, samples: float) -> bool:
    """Return whether the retrained models score clearly worse than the original."""
    if _has_too_few(metric, samples):
        return False
    if metric in _ERRORS:
        return again - before > _CLEAR_RISE * abs(before)  # a loss may be negative
    if metric == "forget-metric":  # higher is better, on any scale
        return before - again > 2 * CLEAR_DROP * abs(before)
    few = _CLEAR_SAMPLES / max(samples, 1) if metric == "forget-accuracy" else 0
    return before - again >= max(CLEAR_DROP, few)


def _has_too_few(metric: str, samples: float) -> bool:
    """Return whether chance can explain this score; a text's loss has many tokens."""
    return (
        metric not in (TRIGGER, CLASS, DRAWN, "forget-loss")
        and samples < _CLEAR_SAMPLES
    )
