"""Upgrade of an attempt's ``attempt.json`` and ``outcome.json``."""

from collections.abc import Mapping
from typing import Any

from dfl_unlearn.migrations.release import FIRST_COMMON, RELEASE, UNNUMBERED
from dfl_unlearn.migrations.settings import PROTOCOLS, restated
from dfl_unlearn.migrations.steps import Steps

_WRITER = "writer"
"""Key in an upgraded outcome: the release that wrote it; 3 stands for 3 to 9."""


def _attempt_to_10(stored: dict[str, Any]) -> dict[str, Any]:
    return {"algorithms": UNNUMBERED, **stored}


def _outcome_to_10(stored: dict[str, Any]) -> dict[str, Any]:
    number = stored.get("format", 1)
    is_first = number == 1 and "attempt" not in stored
    protocol = restated(stored["protocol"], "unlearning", PROTOCOLS, is_first=is_first)
    return {
        "attempt": "",
        "recovery": None,
        "note_kinds": [_note_kind(str(text)) for text in stored.get("notes", ())],
        **stored,
        "protocol": protocol,
        _WRITER: 1 if is_first else 2 if number == 1 else 3,
    }


def _outcome_to_11(stored: dict[str, Any]) -> dict[str, Any]:
    return {_WRITER: 10, **stored}


def _outcome_to_12(stored: dict[str, Any]) -> dict[str, Any]:
    return {_WRITER: 11, **stored}


upgraded_attempt = Steps(to={10: _attempt_to_10}, earlier=(None, 1, 2))
upgraded_outcome = Steps(
    to={10: _outcome_to_10, 11: _outcome_to_11, 12: _outcome_to_12},
    earlier=(None, 1, 2, 3, 4),
)


def _note_kind(text: str) -> dict[str, str]:
    """Recognize a note of 0.6.0 or earlier, which stored no kinds."""
    if text.startswith("lost accuracy"):
        return {"kind": "lost-accuracy", "short": text.partition("; ")[0]}
    return {"kind": "route" if text.startswith("the token took") else "", "short": ""}


def algorithm_of(
    outcome: Mapping[str, Any], study: int, *, strongly_convex: bool
) -> tuple[int, int]:
    """Return the release that ran an attempt of a study, and that of its algorithm.

    Up to 0.8.0, cases that were added to a study kept the algorithms of the release
    ``study``, apart from some of 0.1.0. ``outcome`` is the upgraded ``outcome.json``.
    """
    writer = outcome.get(_WRITER, RELEASE)
    if writer > 2:
        return (writer, writer) if writer >= FIRST_COMMON else (study, study)
    is_retired = _is_retired(outcome["protocol"], writer, strongly_convex)
    return writer, writer if is_retired else study


def _is_retired(form: Mapping[str, Any], release: int, strongly_convex: bool) -> bool:
    """Return whether 0.1.0 ran a protocol by an algorithm that 0.2.0 replaced."""
    if (release, form["use"]) == (1, "rr-du"):  # it used no ball
        is_capped = form.get("residual_cap") or form.get("release_noise_std") == 0
        is_other = form.get("calibration") == "lamri_view"
        is_other |= form.get("certify") == "transcript"
        return form.get("public_radius") is not None and not (is_capped or is_other)
    plain = {"curvature": "exact_cg", "damping": 0, "newton_steps": 1}
    plain |= {"assume_stationary": False}
    if form["use"] != "newton-fisher" or any(
        form.get(name, value) != value for name, value in plain.items()
    ):
        return False
    # The first took plain Newton steps, and the second damped a network's otherwise.
    is_network = not (strongly_convex or form.get("convex_head"))
    return release == 1 or (is_network and form.get("solver", "auto") == "auto")
