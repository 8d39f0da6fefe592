"""The notes in ``case.json``, which need the models and so cannot be derived later."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from dfl_unlearn._core import validate
from dfl_unlearn._core.notes import Note

UNCONVERGED = "unconverged"


class CaseNote(NamedTuple):
    """A note and what it concerns.

    Attributes:
        note: The note.
        request: The id of its request; "" for all.
        place: The index of its protocol among the attempts at that request, or None.
        label: The label of its protocol, if the place is not known.
    """

    note: Note
    request: str = ""
    place: int | None = None
    label: str = ""


def notes_to_json(notes: Iterable[CaseNote]) -> dict[str, Any]:
    """Return the entries ``notes`` and ``note_details``."""
    distinct = list(dict.fromkeys(notes))
    details = [
        {"kind": note.kind, "short": note.short, "request": request, "place": place}
        for note, request, place, _ in distinct
    ]
    texts = [one.note for one in distinct]
    return {"notes": texts, "note_details": details} if texts else {}


def notes_from_json(record: Mapping[str, Any]) -> Iterator[CaseNote]:
    """Yield the notes of a case."""
    texts = record.get("notes", [])
    validate.of_type(list, notes=texts)
    for text, details in zip(texts, record.get("note_details", ()), strict=True):
        note = Note(_text(text), _text(details["kind"]), _text(details["short"]))
        validate.of_type((int, type(None)), place=details["place"])
        label = _text(details.get("label", ""))
        yield CaseNote(note, _text(details["request"]), details["place"], label)


def _text(value: Any) -> str:
    validate.of_type(str, note=value)
    return validate.strip_control_chars(value)
