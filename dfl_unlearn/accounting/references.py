"""The references that guarantees compare with, and how unstated ones are found."""

import re
from collections.abc import Sequence

NEVER_HAD = "a run that never had the forget set"
EMPTY_POSITIONS = "retraining without the forget set, reusing the first run's batches"
"""The reference of training that keeps the batches and steps of the stored samples."""
NEW_BATCHES = (
    "retraining without the forget set, in new batches that leave its positions empty"
)
"""The same with other random numbers, as in private and uncoupled retraining."""
OWN_RECIPE = (
    "training on the retain set by the method's own recipe instead of the run's"
)
NOT_FINITE = "that reference is not a finite retraining run"
"""The note of a guarantee that compares with a minimizer or a fixed point."""

_IN_A_NOTE = re.compile(r"(?:the reference is|compares with) (.+?)(?:;|, not |$)")


class UnstatedReference(str):
    """A reference that was read from a certificate's notes, and follows them."""


def reference_note(reference: str) -> str:
    """Return the note that repeats a stated reference, for programs that look there."""
    return f"the reference is {reference}"


def reference_in_notes(notes: Sequence[str]) -> str:
    """Return the reference of a certificate without that field.

    It names the reference in a note, and means ``NEVER_HAD`` by naming none.
    """
    for note in notes:
        if stated := _IN_A_NOTE.match(note):
            return stated[1]
    is_retraining = any("in the batches stay empty" in note for note in notes)
    return EMPTY_POSITIONS if is_retraining else NEVER_HAD
