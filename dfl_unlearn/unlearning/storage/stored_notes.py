"""The notes in ``outcome.json``: their texts, and beside them their kinds."""

from collections.abc import Mapping, Sequence
from typing import Any

from dfl_unlearn._core import validate
from dfl_unlearn._core.notes import Note

_KINDS = "note_kinds"


def notes_to_json(notes: Sequence[str]) -> dict[str, Any]:
    """Return the entries of ``outcome.json`` that hold these notes."""
    kinds = [{"kind": note.kind, "short": note.short} for note in map(Note.of, notes)]
    return {"notes": list(notes), _KINDS: kinds}


def stored_notes(record: Mapping[str, Any]) -> tuple[Note, ...]:
    """Return the notes of a parsed ``outcome.json``."""
    texts = record.get("notes", [])
    validate.of_type(list, notes=texts)
    for text in texts:
        validate.of_type(str, notes=text)
    notes = []
    for text, entry in zip(texts, record.get(_KINDS, ()), strict=True):
        validate.of_type(str, note_kind=entry["kind"], short=entry["short"])
        notes.append(Note(text, entry["kind"], entry["short"]))
    return tuple(notes)
