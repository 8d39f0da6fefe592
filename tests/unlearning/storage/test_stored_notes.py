"""A note keeps its kind and short form; only older records are read by wording."""

import copy
import json
import pickle

import pytest

from dfl_unlearn import ForgetRequest, PeerData, RrDu, load_run, simulate, unlearn
from dfl_unlearn._core.notes import Note
from dfl_unlearn.errors import InvalidTypeError, StoreCorruptError
from dfl_unlearn.migrations.attempts import upgraded_outcome
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes
from dfl_unlearn.unlearning.storage.stored_notes import notes_to_json, stored_notes
from dfl_unlearn.unlearning.summary.forgetting_note import forgetting_note

LOSS = "lost accuracy: at peer 3, the test accuracy fell from 90.0 % to 12.5 %"
NOTES = (
    Note("any words; any advice", "lost-accuracy", "any words"),
    f"{LOSS}; a user's own remark",
    "the token took no step at 2 of 5 peers",
)


def parts(notes):
    return [(str(note), note.kind, note.short) for note in map(Note.of, notes)]


def test_stored_kinds_do_not_depend_on_the_wording():
    record = json.loads(json.dumps(notes_to_json(NOTES)))
    assert record["notes"] == list(NOTES)
    assert parts(stored_notes(record)) == parts(NOTES)


def test_an_older_record_is_read_by_its_wording():
    record = {"format": 2, "protocol": {}, "notes": [str(note) for note in NOTES]}
    notes = stored_notes(upgraded_outcome(record))
    assert [note.kind for note in notes] == ["", "lost-accuracy", "route"]
    assert (notes[1].short, notes[1].advice) == (LOSS, "a user's own remark")


def test_copies_keep_the_kinds():
    assert parts(pickle.loads(pickle.dumps(NOTES))) == parts(NOTES)
    assert parts(copy.deepcopy(NOTES)) == parts(NOTES)


@pytest.mark.parametrize(
    ("owner", "kind"),
    [("", "weak-forgetting"), ("St. Mary", "weak-forgetting-at-owner")],
)
def test_the_note_on_forgetting_separates_its_advice(owner, kind):
    before, retrained = {"forget-accuracy": 0.9}, {"forget-accuracy": 0.1}
    note = forgetting_note(
        "it", "none", before=before, after=before, retrained=retrained, owner=owner
    )
    assert (note.kind, note.advice) == (kind, "Use 'retrain'.")


def test_a_reloaded_outcome_has_its_kinds_unless_they_are_damaged(tmp_path):
    data = PeerData.load("digits", 6)
    run = simulate("ring", data, "logistic", rounds=2, folder=tmp_path)
    request = ForgetRequest.samples(2, range(4))
    outcome = unlearn(run, request, RrDu(hops=4), folder=tmp_path)
    (reloaded,) = load_outcomes(load_run(tmp_path))
    assert "route" in [note.kind for note in reloaded.notes]
    assert parts(reloaded.notes) == parts(outcome.notes)
    (file,) = tmp_path.glob("outcomes/*/outcome.json")
    record = json.loads(file.read_text("utf-8"))
    kinds = record["note_kinds"]
    for damaged in (kinds[1:], 3, [7] * len(kinds), [k | {"kind": 1} for k in kinds]):
        file.write_text(json.dumps(record | {"note_kinds": damaged}))
        with pytest.raises((StoreCorruptError, InvalidTypeError)):
            load_outcomes(load_run(tmp_path))
