"""The options that a protocol resolves before it starts; its steps read only fields.

What an earlier release did differently has a name in the field ``earlier_steps``.
``contributing/formats.md`` describes each.
"""

import copy
from collections.abc import Mapping
from dataclasses import fields
from typing import Any, TypeVar, cast

from dfl_unlearn._core import validate
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.run_events import request_rounds
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.unlearning.algorithm_release import (
    VERSION_0_3,
    VERSION_0_4,
    VERSION_0_5,
    VERSION_0_6,
    VERSION_0_7,
    active_release,
)
from dfl_unlearn.unlearning.support import optional_method

P = TypeVar("P")

AGAINST_ARCS = "against_arcs"
ALL_PASSES = "all_passes"
AUTOGRAD_REFIT = "autograd_refit"
EVALUATION_MODE = "evaluation_mode"
GROWING_ROUNDS = "growing_rounds"
NO_AUGMENTATION = "no_augmentation"
OTHER_FAULTS = "other_faults"
REQUESTER_ROOT = "requester_root"
THREE_PASSES = "three_passes"
TIGHT_TOLERANCE = "tight_tolerance"
UNCAPPED_STEPS = "uncapped_steps"
_FIRST_RELEASE = 1
_LAST_RELEASE = {
    "no_ball": _FIRST_RELEASE,
    "plain_newton": _FIRST_RELEASE,
    "no_laps": VERSION_0_3,
    "assume_training_steps": VERSION_0_3,
    "reserve_rounding": VERSION_0_3,
    "unchecked_step": VERSION_0_3,
    "store_owner_sums": VERSION_0_3,
    "stop_at_chance": VERSION_0_3,
    "subsample_from_10000": VERSION_0_4,
    "float64_messages": VERSION_0_4,
    "pseudoinverse": VERSION_0_4,
    "float64_convex_token": VERSION_0_5,
    AGAINST_ARCS: VERSION_0_5,
    ALL_PASSES: VERSION_0_6,
    NO_AUGMENTATION: VERSION_0_5,
    "growing_passes": VERSION_0_5,
    "initial_sizes": VERSION_0_5,
    "long_steps": VERSION_0_5,
    "undivided_batch": VERSION_0_5,
    "short_for_many_classes": VERSION_0_5,
    OTHER_FAULTS: VERSION_0_6,
    EVALUATION_MODE: VERSION_0_6,
    GROWING_ROUNDS: VERSION_0_6,
    UNCAPPED_STEPS: VERSION_0_6,
    AUTOGRAD_REFIT: VERSION_0_7,
    REQUESTER_ROOT: VERSION_0_7,
    THREE_PASSES: VERSION_0_7,
    TIGHT_TOLERANCE: VERSION_0_7,
}
"""The last release that took each of the ``earlier_steps``."""


def chosen_earlier_steps(
    stated: tuple[str, ...], possible: tuple[str, ...], run: TrainedRun
) -> dict[str, Any]:
    """Return the entry of ``chosen_options`` for the steps that apply, if any do."""
    steps = set(stated)
    for name in possible:
        last = _LAST_RELEASE[name]
        # The first release is known by its runs, since its attempts have no number.
        applies = not run.keyed if last == _FIRST_RELEASE else active_release() <= last
        if name == AGAINST_ARCS:
            applies = applies and run.topology.directed and run.config.faults.unreliable
        if name == EVALUATION_MODE:
            applies = applies and run.model.random
        if name == GROWING_ROUNDS:
            applies = applies and training_length(run) != run.config.rounds
        if applies:
            steps.add(name)
    return {"earlier_steps": tuple(sorted(steps))} if steps else {}


def training_length(run: TrainedRun, earlier_steps: tuple[str, ...] = ()) -> int:
    """Return the rounds of training, on which a default number of rounds is based.

    Further training takes the rounds that protocols have added into ``config.rounds``.
    They are left out here, since a share of them would compound with every request.
    """
    planned, events = run.config.rounds, run.events
    if GROWING_ROUNDS in earlier_steps:
        return planned
    requests = [event for event in events if event.kind == "request"]
    last = max(
        (event.round for event in events if event.kind in ("training", "join")),
        default=0,
    )
    added = sum(
        len(rounds)
        for event, rounds in zip(
            requests, request_rounds(events, run.state.round), strict=True
        )
        # Rounds from scratch, after an import, take the place of training.
        if event.may_read("models") and rounds.stop <= min(last, planned)
    )
    return max(1, planned - added) if added else planned


def steps_in_evaluation_mode(protocol: object, run: TrainedRun) -> bool:
    """Return whether a protocol keeps that step; a user's follows the release."""
    stated = getattr(protocol, "earlier_steps", ())
    chosen = chosen_earlier_steps(stated, (EVALUATION_MODE,), run)
    return EVALUATION_MODE in chosen.get("earlier_steps", ())


def check_earlier_steps(stated: tuple[str, ...], possible: tuple[str, ...]) -> None:
    """Reject a step that the protocol has never taken."""
    validate.of_type(tuple, earlier_steps=stated)
    for name in stated:
        validate.one_of(possible, earlier_steps=name)


def choose_options(
    protocol: object, run: TrainedRun, request: ForgetRequest | None = None
) -> dict[str, Any]:
    """Return a protocol's ``chosen_options``, and any that it chooses for a request."""
    choose = optional_method(protocol, "chosen_options")
    options = {} if choose is None else dict(choose(run))
    choose = optional_method(protocol, "chosen_for_request")
    return options | choose(run, request) if choose and request else options


def completed_options(
    protocol: object, stored: Mapping[str, Any], run: TrainedRun, request: ForgetRequest
) -> dict[str, Any]:
    """Return an attempt's stored options, and those that its release did not store."""
    chosen = choose_options(with_options(protocol, stored), run, request)
    options = {**chosen, **stored}
    if "earlier_steps" in chosen:  # a release could not name the steps of its own
        steps = {*chosen["earlier_steps"], *stored.get("earlier_steps", ())}
        options["earlier_steps"] = tuple(sorted(steps))
    if active_release() <= VERSION_0_5 and chosen.get("solver") == "convex":
        options["solver"] = "convex"  # it stored a network's solver for any model
    return dict(sorted(options.items()))


def with_options(protocol: P, options: Mapping[str, Any]) -> P:
    """Return a validated copy with other fields; a subclass keeps its attributes.

    A key such as ``method.epochs`` names a field of a field.
    """
    if not options:
        return protocol
    names = tuple(each.name for each in fields(cast(Any, protocol)))
    changed = copy.copy(protocol)
    for key, value in options.items():
        name, _, inner = key.partition(".")
        validate.one_of(names, chosen_options=name)
        if inner:
            value = with_options(getattr(changed, name), {inner: value})
        object.__setattr__(changed, name, value)
    if check := getattr(changed, "__post_init__", None):
        check()
    return changed


def resolved(protocol: P, run: TrainedRun) -> P:
    """Return a protocol with nothing left to choose; earlier choices stay."""
    return with_options(protocol, choose_options(protocol, run))


def overruled_solver_notes(protocol: object, chosen: Mapping[str, Any]) -> list[str]:
    """Return a note if the run has overruled the solver that the user stated."""
    stated = getattr(protocol, "solver", None)
    used = chosen.get("solver", stated)
    if stated in (None, "auto", used):
        return []
    return [f"solver={stated!r} is not used, because this model always gets {used!r}"]


def options_from_json(stored: Any) -> dict[str, Any]:
    """Return stored options, whose tuples JSON has turned into lists."""
    validate.of_type(dict, chosen=stored)
    return {k: tuple(x) if isinstance(x, list) else x for k, x in stored.items()}
