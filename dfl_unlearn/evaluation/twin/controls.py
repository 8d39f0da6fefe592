"""The controls of the remaining influence: when its share would mislead, and why."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

import torch

from dfl_unlearn._core.notes import Note
from dfl_unlearn._core.progress import phase
from dfl_unlearn.accounting.certificate import limits_status
from dfl_unlearn.engine.trainers.dsgd_assumptions import byzantine_assumptions
from dfl_unlearn.evaluation.refutation import (
    PARAMETER_DISTANCE,
    REMAINING_EFFECT,
    REMAINING_INFLUENCE,
    TWIN_METRICS,
)
from dfl_unlearn.evaluation.twin.repetition import repeat_protocol
from dfl_unlearn.unlearning.contracts import Outcome
from dfl_unlearn.unlearning.requests.arrival import given_run, trained_to_end

ALIGNED_INFLUENCE = "aligned-influence"
INFLUENCE_FLOOR = "influence-rounding-floor"
EFFECT_FLOOR = "effect-rounding-floor"
FLOORS = {REMAINING_INFLUENCE: INFLUENCE_FLOOR, REMAINING_EFFECT: EFFECT_FLOOR}
"""The rounding floor of each share."""
AGAINST_TWIN = (*TWIN_METRICS, ALIGNED_INFLUENCE, *FLOORS.values())
"""All metrics that need the twin."""

_NOTABLE_FLOOR = 0.01
_SMALL_NORM = 0.5  # of the norm before the request
_SHARES = {
    REMAINING_INFLUENCE: "remaining influence",
    REMAINING_EFFECT: "remaining effect",
}


def control_metrics(names: Iterable[str]) -> tuple[str, ...]:
    """Return the further metrics that the notes and the refutation of these need."""
    named = [name for name in names if name in AGAINST_TWIN]
    if not named:
        return ()
    floors = [FLOORS[name] for name in named if name in FLOORS]
    return tuple(name for name in (PARAMETER_DISTANCE, *floors) if name not in named)


def with_other_rounding(outcome: Outcome) -> Outcome:
    """Repeat the protocol after moving every nonzero parameter to the next float."""
    run = given_run(outcome)
    params = run.state.params
    moved = torch.nextafter(params, torch.full_like(params, torch.inf))
    state = replace(run.state, params=moved.where(params != 0, params))
    with phase("measuring the rounding floor"):
        early = repeat_protocol(outcome, replace(run, state=state))
        return trained_to_end(early, outcome.run)


def protocol_notes(
    name: str, outcome: Outcome, scores: Mapping[str, float]
) -> Iterator[Note]:
    """Yield why a protocol's shares mislead, given the network's ``scores``."""
    shares = [metric for metric in _SHARES if scores.get(metric, 0.0) > 0]
    for metric in shares:
        floor = scores.get(FLOORS[metric], 0.0)
        if floor > _NOTABLE_FLOOR:
            yield Note(
                f"{name} amplifies rounding: another last bit of each weight alone "
                f"gives a {_SHARES[metric]} of {_percent(floor)}, so its "
                f"{_percent(scores[metric])} is not due to the forget set alone.",
                FLOORS[metric],
            )
    if shares and (size := _relative_norm(outcome)) < _SMALL_NORM:
        yield Note(
            f"{name} shrinks the weights to {_percent(size)} of their norm. The "
            "remaining influence and effect fall with it, even if no decision changes.",
            "smaller-weights",
        )


def setting_notes(outcome: Outcome, scores: Mapping[str, float]) -> Iterator[Note]:
    """Yield the limits of the measured ``scores`` that hold for every protocol."""
    if scores.keys().isdisjoint(AGAINST_TWIN):
        return
    run = outcome.run
    lying = tuple(byzantine_assumptions(run.config, run.topology))
    if lying:
        yield Note(
            "The twin suffers the same Byzantine attack, so these values measure the "
            "forget set alone. Compare with retraining to see the attack's damage.",
            "attacked-twin",
        )
    conditions = run.conditions(outcome.request, steps=False)
    if names := [x.name for x in conditions if limits_status(x) and x not in lying]:
        yield Note(
            f"The twin shares the run's {' and '.join(dict.fromkeys(names))}, so any "
            "influence of the forget set by that route is not measured.",
            "shared-with-twin",
        )
    if shares := [title for metric, title in _SHARES.items() if metric in scores]:
        yield Note(
            f"The {shares[0]} can exceed 100 %, depends on the seed, and bounds no "
            "privacy loss.",
            "twin-limits",
        )


def _relative_norm(outcome: Outcome) -> float:
    """Return the norm of all remaining peers' models, over that without a request."""
    after = outcome.state.params.norm(dim=1)[outcome.members]
    before = outcome.run.state.params.norm(dim=1)[outcome.members]
    return float(after.norm() / before.norm())


def _percent(share: float) -> str:
    if share >= 1:
        return f"{100 * share:,.0f} %"
    return f"{100 * share:.3g} %"
