"""The backdoor that a request is scored on, in data that may have several."""

from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core.notes import Note
from dfl_unlearn.data.backdoor_trigger import Backdoor
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.peer_data import PeerData

AMBIGUOUS_BACKDOOR = "ambiguous-backdoor"
"""The kind of the note on a request that singles out none of several backdoors."""


def with_scored_backdoor(data: PeerData, forgotten: NDArray[np.bool_]) -> PeerData:
    """Return the data with only the backdoor whose samples a request removes.

    ``forgotten`` is the request's mask. A sole backdoor is scored for any request. If
    several are left to choose from, the result has none.
    """
    if data.backdoor is None or not data.backdoor.several:
        return data
    candidates = _candidates(data, forgotten)
    if len(candidates) != 1:
        return replace(data, backdoor=None, triggered=None)
    (backdoor,) = candidates
    triggered = data.triggered
    if triggered is not None:
        rows = slice(*backdoor.triggered_rows)
        triggered = TensorBatch(triggered.inputs[rows], triggered.labels[rows])
    return replace(data, backdoor=backdoor, triggered=triggered)


def ambiguous_backdoor_note(
    data: PeerData, forgotten: NDArray[np.bool_]
) -> Note | None:
    """Return why a request has no attack success rate, if the data have backdoors."""
    if data.backdoor is None or not data.backdoor.several:
        return None
    if len(_candidates(data, forgotten)) == 1:
        return None
    removes_poison = np.isin(data.origin[forgotten], data.backdoor.poisoned).any()
    return Note.advising(
        AMBIGUOUS_BACKDOOR,
        f"The attack success rate is ambiguous: the data have "
        f"{len(data.backdoor.several)} backdoors, and the request removes samples of "
        f"{'several' if removes_poison else 'none'}.",
        "To score one, use the request that backdoored returned for it.",
    )


def _candidates(data: PeerData, forgotten: NDArray[np.bool_]) -> list[Backdoor]:
    """Return the backdoors that contain all poisoned samples of a forget set.

    A sample may carry two triggers, so it is not enough to contain some.
    """
    assert data.backdoor is not None
    removed = set(data.origin[forgotten].tolist()).intersection(data.backdoor.poisoned)
    return [each for each in data.backdoor.several if removed.issubset(each.poisoned)]
