"""Upgrade of a study's ``sweep.json``, and of the ``case.json`` of its cases."""

import re
from typing import Any

from dfl_unlearn.migrations.release import UNNUMBERED
from dfl_unlearn.migrations.steps import Steps

_WORDING = {
    "unconverged": r"Training had not converged",
    "tuning-seed": r"A seed of this table was used for tuning: (?P<label>\S+)",
    "weak-forgetting-at-owner": r"(With )?(?P<label>[^ ,]+).*at the owner, ",
    "weak-forgetting": r"(With )?(?P<label>[^ ,]+)",
}
"""How the notes of a case of format 1 begin; it has no other kinds."""


def _plan_to_10(stored: dict[str, Any]) -> dict[str, Any]:
    """Leave the tables as the user gave them; a case's ``config.json`` has what ran."""
    return {"algorithms": UNNUMBERED, **stored}


def _case_to_10(stored: dict[str, Any]) -> dict[str, Any]:
    if stored["format"] > 1:
        return stored
    details = [_note_details(text) for text in stored.get("notes", ())]
    return {**stored, "note_details": details, "notes_by_label": True}


upgraded_plan = Steps(to={10: _plan_to_10}, earlier=(1, 2, 3))
upgraded_case = Steps(to={10: _case_to_10}, earlier=(1, 2, 3))


def _note_details(text: str) -> dict[str, Any]:
    """Recognize a note's kind, and the label of its protocol, by its wording."""
    details = {"kind": "", "short": "", "request": "", "place": None}
    finding, period, _ = text.partition(". ")
    for kind, wording in _WORDING.items():
        if found := re.match(wording, text):
            short = finding + period.strip()
            return details | {"kind": kind, "short": short} | found.groupdict()
    return details
