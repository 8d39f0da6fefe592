"""Refusals that the forgotten rows themselves caused: noted, kept, counted later."""

from dataclasses import replace

import numpy as np
import pytest
from networks import blobs

from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.config import ExecutionConfig, LocalSteps, SimulationConfig
from dfl_unlearn.engine.rejected_attempts import ASKED_AGAIN, FILE, Refusals
from dfl_unlearn.errors import ResidualExceedsCapError
from dfl_unlearn.experiment.run_unlearning import try_protocols_on_requests
from dfl_unlearn.simulation.simulator import load_run, simulate
from dfl_unlearn.unlearning.apply import unlearn
from dfl_unlearn.unlearning.protocols.newton.newton_fisher import NewtonFisher
from dfl_unlearn.unlearning.storage.outcomes import commit_outcome

DATA = blobs([12, 7, 9, 10])
CONFIG = SimulationConfig.plain(
    rounds=6, local=LocalSteps(batch_size=5), evaluate_every=0
)
REQUEST = ForgetRequest.samples(peer=1, indices=[0, 4])
TIGHT = NewtonFisher(residual_cap=1e-9, newton_steps_max=1)


def rows(*numbers):
    return np.array(numbers, dtype=np.int64)


def test_a_refusal_counts_for_every_request_that_shares_a_row():
    known = Refusals()
    assert known.conditions(rows(1, 2)) == []
    known.note(rows(2, 5), "a")
    assert known.conditions(rows(1, 2)) == [ASKED_AGAIN]
    assert known.conditions(rows(5)) == [ASKED_AGAIN]
    assert known.conditions(rows(1, 3)) == []
    assert known.conditions(rows()) == []


def test_attempts_that_were_fixed_in_advance_do_not_count_against_each_other():
    known = Refusals()
    planned = known.planned(["a", "b"])
    planned.note(rows(2), "a")
    assert planned.conditions(rows(2)) == []
    assert known.conditions(rows(2)) == [ASKED_AGAIN]  # whoever asks later on
    known.note(rows(2), "c")
    assert planned.conditions(rows(2)) == [ASKED_AGAIN]


def test_refusals_are_kept_in_a_file_and_read_by_all_who_have_it_open(tmp_path):
    path = tmp_path / FILE
    first, second = Refusals(path), Refusals(path)
    assert not path.exists()
    first.note(rows(2, 5), "a")
    assert path.stat().st_mode & 0o777 == 0o600
    for known in (second, Refusals(path)):
        assert known.conditions(rows(5)) == [ASKED_AGAIN]
    # Another folder gets them once, and its own ones go nowhere else.
    moved = first.kept_in(tmp_path / "copy.jsonl")
    moved.note(rows(8), "b")
    again = first.kept_in(tmp_path / "copy.jsonl")
    assert len((tmp_path / "copy.jsonl").read_bytes().splitlines()) == 2
    assert again.conditions(rows(8)) == [ASKED_AGAIN]
    assert first.conditions(rows(8)) == []


def test_a_damaged_line_may_have_been_about_any_row(tmp_path, caplog):
    path = tmp_path / FILE
    known = Refusals(path)
    known.note(rows(2), "a")
    known.note(rows(3), "b")
    path.write_bytes(path.read_bytes()[:-9])  # as a power cut leaves it
    found = Refusals(path)
    assert found.conditions(rows(7)) == [ASKED_AGAIN]
    assert "corrupt line" in caplog.text
    found.note(rows(4), "c")
    lines = path.read_bytes().splitlines()
    assert len(lines) == 3
    path.write_bytes(b"\n".join([lines[0], lines[2], b""]))  # somebody took it out
    repaired = Refusals(path)
    assert repaired.conditions(rows(7)) == []
    assert repaired.conditions(rows(4)) == [ASKED_AGAIN]
    assert found.kept_in(tmp_path / "copy.jsonl").conditions(rows(7)) == [ASKED_AGAIN]


def test_a_run_remembers_in_its_folder_what_the_rows_turned_down(tmp_path):
    run = simulate("ring", DATA, "logistic", CONFIG, folder=tmp_path / "a")
    elsewhere = ForgetRequest.samples(peer=2, indices=[3])
    with pytest.raises(ResidualExceedsCapError) as refused:
        unlearn(run, REQUEST, TIGHT, folder=run.folder)
    assert refused.value.evidence
    assert not list((run.folder / "outcomes").iterdir())
    for again in (run, load_run(run.folder, data=DATA), run.save(tmp_path / "b")):
        claim = unlearn(again, REQUEST, "newton-fisher").certificate
        assert claim.status == "certified_conditional"
        assert ASKED_AGAIN in claim.assumptions
        fine = unlearn(again, elsewhere, "newton-fisher").certificate
        assert fine.status == "certified"
    # The rows of the next request had nothing to do with it.
    after = commit_outcome(unlearn(run, REQUEST, "newton-fisher", folder=run.folder))
    assert unlearn(after, elsewhere, "newton-fisher").certificate.status == "certified"
    more = ForgetRequest.whole_peer(1)
    assert unlearn(after, more, "newton-fisher").certificate.status == "certified"


def test_what_an_experiment_lists_is_fixed_before_any_refusal(tmp_path):
    run = simulate("ring", DATA, "logistic", CONFIG, folder=tmp_path / "a")
    asked = replace(REQUEST.resolve(DATA), request_id="r0")

    def tried():
        return try_protocols_on_requests(
            load_run(run.folder, data=DATA),
            [asked],
            [TIGHT, NewtonFisher()],
            reference=False,
            execution=ExecutionConfig(),
            tell=lambda line: None,
        )

    for _ in range(2):  # the second time it is resumed
        (outcome,), (refused,) = tried()
        assert outcome.certificate.status == "certified"
        assert isinstance(refused.error, ResidualExceedsCapError)
    # One that comes to mind afterwards is another matter.
    later = unlearn(run, asked, NewtonFisher(epsilon=2.0)).certificate
    assert later.status == "certified_conditional"
