"""Exact traces in a run folder: equal when read, and never of another run."""

import numpy as np
import pytest
from networks import blobs

from dfl_unlearn import load_run
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.errors import InvalidArgumentError, StoreCorruptError
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.simulator import simulate
from dfl_unlearn.tracing.exact_influence import best_influence, track_influence
from dfl_unlearn.tracing.save_traces import load_influence, save_influence
from dfl_unlearn.unlearning.apply import unlearn
from dfl_unlearn.unlearning.storage.outcomes import commit_outcome

DATA = blobs([5, 6, 4, 5])


@pytest.fixture
def run(tmp_path):
    return simulate("ring", DATA, "logistic", SimulationConfig.plain(rounds=6)).save(
        tmp_path / "a"
    )


@pytest.mark.parametrize("vectors", [True, False])
def test_a_kept_trace_is_read_as_it_was(run, vectors):
    trace = track_influence(run, 2, vectors=vectors)
    place = save_influence(run, trace)
    assert place.name == "peer-2.exact.safetensors"
    read = load_influence(load_run(run.folder, data=DATA), 2)
    for name in ("rounds", "norms", "hops", "vacuous"):
        np.testing.assert_array_equal(getattr(read, name), getattr(trace, name))
    if vectors:
        np.testing.assert_array_equal(read.vectors, trace.vectors)
    else:
        assert read.vectors is None
    assert load_influence(run, 1) is None


def test_a_view_reads_what_was_kept(run):
    trace = track_influence(run, 0)
    trace.norms[:] = 7.0  # no replay gives this
    save_influence(run, trace)
    assert (ResultsView.of(run).influence().norms == 7).all()
    assert (best_influence(run, 1).norms[-1] != 7).all()


def test_a_trace_of_another_state_is_not_taken(run):
    save_influence(run, track_influence(run, 0))
    assert load_influence(run.replaced(digest="00" * 32), 0) is None


def test_a_commit_removes_traces_made_with_the_forgotten_data(run):
    place = save_influence(run, track_influence(run, 1))
    request = ForgetRequest.samples(peer=1, indices=[0])
    after = commit_outcome(unlearn(run, request, "retrain", folder=run.folder))
    assert not place.exists()
    assert load_influence(after, 1) is None


def test_a_run_in_memory_has_no_place_and_a_damaged_file_is_named(run):
    bare = simulate("ring", DATA, "logistic", SimulationConfig.plain(rounds=6))
    with pytest.raises(InvalidArgumentError, match="a run in memory"):
        save_influence(bare, track_influence(bare, 0))
    assert load_influence(bare, 0) is None
    RunFolder(run.folder).write_tensors(
        "influence/peer-0.exact.safetensors", {"rounds": np.arange(3)}
    )
    with pytest.raises(StoreCorruptError, match="got rounds; delete it"):
        load_influence(run, 0)
