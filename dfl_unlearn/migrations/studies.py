"""Upgrade of a study's ``sweep.json``, and of the ``case.json`` of its cases."""

import re
from typing import Any

from dfl_unlearn.migrations.release import RELEASE, UNNUMBERED

_WORDING = {
    "unconverged": r"Training had not converged",
    "tuning-seed": r"A seed of this table was used for tuning: (?P<label>\S+)",
    "weak-forgetting-at-owner": r"(With )?(?P<label>[^ ,]+).*at the owner, ",
    "weak-forgetting": r"(With )?(?P<label>[^ ,]+)",
}
"""How the notes of a case of format 1 begin; it has no other kinds."""


def upgraded_plan(stored: dict[str, Any]) -> dict[str, Any]:
    """Return a ``sweep.json`` of any release in the present format.

    Its tables stay as the user gave them; each case's ``config.json`` has what ran.
    """
    if stored.get("format") not in (1, 2, 3):
        return stored
    return {"algorithms": UNNUMBERED, **stored, "format": RELEASE}


def upgraded_case(stored: dict[str, Any]) -> dict[str, Any]:
    """Return a ``case.json`` of any release in the present format."""
    if stored.get("format") not in (1, 2, 3):
        return stored
    if stored["format"] == 1:
        details = [_note_details(text) for text in stored.get("notes", ())]
        stored = {**stored, "note_details": details, "notes_by_label": True}
    return {**stored, "format": RELEASE}


def _note_details(text: str) -> dict[str, Any]:
    """Recognize a note's kind, and the label of its protocol, by its wording."""
    details = {"kind": "", "short": "", "request": "", "place": None}
    finding, period, _ = text.partition(". ")
    for kind, wording in _WORDING.items():
        if found := re.match(wording, text):
            short = finding + period.strip()
            return details | {"kind": kind, "short": short} | found.groupdict()
    return details
