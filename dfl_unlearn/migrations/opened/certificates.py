"""Upgrade of a ``certificate.json``.

Format 1 holds the measured values that are now evidence. Formats 1 and 2 state their
reference, and the remarks on the run folder, only in their wording.
"""

import re
from dataclasses import asdict, replace
from typing import Any

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn._core.files.strict_json import from_json
from dfl_unlearn.accounting.certificate_evidence import Evidence, without_measured_value
from dfl_unlearn.accounting.references import reference_in_notes

_MEASURED_NOTES = ("bound before the correction", "|grad F-| / lambda was")
_OF_FOLDER = ("pre-request state kept:", "the run folder: digests in its manifest")


def upgraded_certificate(stored: dict[str, Any]) -> dict[str, Any]:
    """Return a certificate of format 1 or 2 in format 3, and any other as it is."""
    if stored["format"] not in (1, 2):
        return stored
    implied = {"reference": reference_in_notes(stored["notes"]), "adaptive": False}
    record = implied | stored | {"format": 3}
    of_folder = [line for line in stored["exposure"] if line.startswith(_OF_FOLDER)]
    record["folder_exposure"] = of_folder
    if stored["format"] == 1:
        record["assumptions"] = [_public(each) for each in stored["assumptions"]]
        notes = stored["notes"]
        record["notes"] = [x for x in notes if not x.startswith(_MEASURED_NOTES)]
    return record


def _public(stored: dict[str, Any]) -> dict[str, Any]:
    assumption = without_measured_value(Assumption(**stored))
    note = re.sub(r" \(descent to delete .*\)$", "", assumption.note)
    return asdict(replace(assumption, note=note))


def evidence_in_certificate(text: str) -> Evidence | None:
    """Return the evidence in a ``certificate.json`` of format 1, or else None."""
    record = from_json(text)
    if record["format"] != 1:
        return None
    found = Evidence.of(
        record["method"],
        record["request_id"],
        [Assumption(**each) for each in record["assumptions"]],
        [note for note in record["notes"] if note.startswith(_MEASURED_NOTES)],
    )
    return found if found.measured or found.notes else None
