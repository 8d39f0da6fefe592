"""An object from before an erasure cannot write erased data back into the folder."""

import shutil
from dataclasses import replace

import numpy as np
import pytest
from patients import PUBLIC, by_clinic, held_out_id, patients, trained_id

from dfl_unlearn import (
    ForgetRequest,
    NewtonFisher,
    ResultsView,
    animate,
    commit_outcome,
    compare,
    influence,
    load_run,
    plot,
    save_figures,
    simulate,
    unlearn,
    write_report,
)
from dfl_unlearn.errors import RefusedError
from dfl_unlearn.simulation.folder.reloading import unerased_rows
from dfl_unlearn.tracing.save_traces import save_influence
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes

DATA = by_clinic(patients(), statistics=PUBLIC)
GONE = [trained_id(DATA, 3), held_out_id(DATA, 1)]
NEXT = ForgetRequest.records([trained_id(DATA, 5)])


def files(folder):
    paths = (x for x in folder.rglob("*") if x.is_file() and x.name != "lock")
    return {str(path.relative_to(folder)): path.read_bytes() for path in paths}


def contents(folder):
    """What the folder holds, apart from measured times."""
    run = load_run(folder, data=DATA)
    curves = [each.recovery.to_json() for each in load_outcomes(run)]
    scores = run.history and np.nan_to_num(run.history.accuracy).tolist()
    stored = files(folder)
    assert not any(
        name.encode() in content for name in GONE for content in stored.values()
    )
    return (
        run.digest,
        run.events,
        scores,
        curves,
        set(stored),
        stored["data-layout.safetensors"],
    )


@pytest.fixture
def first(tmp_path):
    return simulate("path", DATA, "logistic", rounds=4, folder=tmp_path / "run")


def forgotten(run, ids=GONE, protocol="retrain"):
    return commit_outcome(unlearn(run, ForgetRequest.records(ids), protocol))


def join(run):
    rows = patients()[:4].assign(patient="Newcomer")
    return run.join((rows.drop(columns="ill"), rows["ill"]), ["east"], name="south")


RELOADING = {
    "train": lambda run: run.train(2),
    "train with other settings": lambda run: run.replaced(
        config=replace(run.config, local=replace(run.config.local, learning_rate=0.01))
    ).train(1),
    "join": join,
    "trial": lambda run: unlearn(run, NEXT, "fine-tune", folder=run.folder),
    "commit": lambda run: commit_outcome(unlearn(run, NEXT, "newton-fisher")),
    "held out": lambda run: forgotten(run, [held_out_id(DATA, 2)]),
    "compare": lambda run: commit_outcome(compare(run, NEXT, "retrain")["retrain"]),
    "report": lambda run: write_report(run, run.folder / "report.html"),
}


@pytest.mark.matrix
@pytest.mark.long
@pytest.mark.parametrize("ids", [GONE, GONE[1:]])
@pytest.mark.parametrize("call", RELOADING)
def test_an_erased_run_writes_what_a_loaded_one_does(first, ids, call, tmp_path):
    stale = forgotten(first, ids)
    stale.erase()
    copy = shutil.copytree(stale.folder, tmp_path / "copy" / "run")
    RELOADING[call](stale)
    RELOADING[call](load_run(copy, data=DATA))
    assert contents(stale.folder) == contents(copy)
    assert files(stale.folder).get("report.html") == files(copy).get("report.html")


@pytest.mark.parametrize("stored", [False, True])
def test_an_earlier_trial_is_committed_without_its_measurements(first, stored):
    stale = forgotten(first)
    trial = unlearn(stale, NEXT, "fine-tune", folder=stale.folder if stored else None)
    stale.erase()
    run = commit_outcome(trial)
    assert run.state.params.equal(trial.state.params)
    assert [event.kind for event in run.events[-2:]] == ["erasure", "request"]
    assert (
        b"test_accuracy" not in files(run.folder)["outcomes/r1.fine-tune/outcome.json"]
    )


def test_a_trial_on_erased_unreleased_state_is_refused(first):
    secret = NewtonFisher(state_policy="secret_state")
    stale = forgotten(first, protocol=secret)
    trial = unlearn(stale, NEXT, secret)
    stale.erase()
    with pytest.raises(RefusedError, match="load_run"):
        commit_outcome(trial)


@pytest.mark.long
def test_objects_with_the_erased_models_write_only_elsewhere(first, tmp_path):
    result, trace, folder = (
        compare(first, NEXT, "fine-tune"),
        influence(first, 0),
        first.folder,
    )
    outcome, figure = result["fine-tune"], plot(first, "accuracy")
    run = forgotten(first)
    run.erase()
    erased = files(folder)
    for call in (
        lambda: first.train(1),
        lambda: join(first),
        lambda: first.save(folder / "copy"),
        lambda: unlearn(first, NEXT, "fine-tune", folder=folder),
        lambda: unlearn(
            outcome.as_run(), ForgetRequest.whole_peer(0), "retrain", folder=folder
        ),
        lambda: commit_outcome(outcome),
        lambda: save_influence(first, trace),
        lambda: outcome.export(folder / "models.safetensors"),
        lambda: write_report(first, folder / "report.html"),
        lambda: write_report(outcome.as_run(), folder / "report.html"),
        lambda: result.write_report(folder / "more" / "report.html"),
        lambda: result.to_latex(folder / "table.tex"),
        lambda: result.plot(folder / "table.png"),
        lambda: figure.save(folder / "accuracy.csv"),
        lambda: save_figures(ResultsView.of(first), folder / "figures"),
        lambda: animate(first, folder / "influence.gif"),
    ):
        with pytest.raises(RefusedError, match="erasure"):
            call()
        assert files(folder) == erased
    assert outcome.export(tmp_path / "models.safetensors").is_file()
    assert unlearn(first, NEXT, "fine-tune").state.params.equal(outcome.state.params)
    rows = np.arange(len(DATA.store))
    assert unerased_rows(first, rows, folder).tolist() == rows[run.data.keep].tolist()
