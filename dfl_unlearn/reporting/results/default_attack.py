"""Which membership attack a table or figure shows, and its range of chance.

The reference attack ranks differences however small. It needs members and non-members
from one distribution, and otherwise accuses even an exact retraining.
"""

from collections.abc import Iterable

from dfl_unlearn.unlearning.contracts import Outcome
from dfl_unlearn.unlearning.summary.forgetting_scores import forgets_poison

LOSS_ATTACK = "mia-loss-auc"
REFERENCE_ATTACK = "mia-reference-auc"
CHANCE = "auc-chance-margin"
NO_LEAKAGE = (
    "An exact result lies outside. That is not leakage: the range does not hold for "
    "this request."
)


def suitable_attack(kind: str, *, poisoned: bool) -> str:
    """Return the attack for a kind of request, as a request or a file names it."""
    is_atypical = poisoned or kind in ("class", "peer", "each-peer", "poisoned")
    return LOSS_ATTACK if is_atypical else REFERENCE_ATTACK


def attack_for(outcome: Outcome) -> str:
    """Return the attack for an outcome's request."""
    poisoned = forgets_poison(outcome.run.data, outcome.request)
    return suitable_attack(outcome.request.kind, poisoned=poisoned)


def describe_chance(settings: Iterable[tuple[float, float]]) -> str:
    """Describe the range, given retraining's AUC and the margin in each setting."""
    # A range that covers 0 to 1 excludes nothing. NaN fails the comparison too.
    known = [(auc, margin) for auc, margin in settings if margin < max(auc, 1 - auc)]
    if not known:
        return ""
    if len(known) == 1:
        ((centre, margin),) = known
        span = f"{max(centre - margin, 0):.3f} to {min(centre + margin, 1):.3f}"
        return f"MIA AUC of {span} is within chance of retraining's value"
    margins = sorted(f"{margin:.3f}" for _, margin in known)
    ends = dict.fromkeys((margins[0], margins[-1]))
    return f"MIA AUC of retraining's value ± {' to '.join(ends)} is within chance"
