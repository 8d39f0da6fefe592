"""Influence that a user asks for is measured, in the rounds that the question needs."""

from dataclasses import replace

import numpy as np
import pytest
from matplotlib.text import Text
from networks import blobs
from torch import nn

import dfl_unlearn as dfl
from dfl_unlearn.engine.failures.plan import Delay, FaultPlan, MessageLoss
from dfl_unlearn.errors import DflUnlearnError, ReplayDivergedError
from dfl_unlearn.tracing import asked_influence, exact_influence
from dfl_unlearn.tracing.save_traces import save_influence
from dfl_unlearn.tracing.state_reconstruction import Replay

DATA = blobs([21, 8, 13, 30, 11])
LOCAL = dfl.LocalSteps(steps=2, batch_size=4, momentum=0.5, lr_schedule="inverse_sqrt")
CONFIG = dfl.SimulationConfig.plain(
    rounds=60, local=LOCAL, record=dfl.RecordPlan(every=10)
)
FAULTS = FaultPlan(models=(MessageLoss(p=0.2), Delay(probabilities=(0.6, 0.4))))


@pytest.fixture(autouse=True)
def too_large_for_a_report(monkeypatch):
    monkeypatch.setattr(exact_influence, "_AFFORDABLE", 0)
    monkeypatch.setattr(exact_influence, "_MEASURABLE", 0)


@pytest.fixture(scope="module")
def run():
    return dfl.simulate("path", DATA, "mlp", CONFIG)


@pytest.fixture
def replayed(monkeypatch):
    """The rounds of all replayed states."""
    rounds, states = [], Replay.states

    def counted(*given):
        for state in states(*given):
            rounds.append(state.round)
            yield state

    monkeypatch.setattr(Replay, "states", counted)
    return rounds


@pytest.mark.parametrize(
    ("settings", "mode"),
    [
        ({}, "exact"),
        ({"faults": FAULTS}, "leave_out"),
        ({"trainer": dfl.DpGossip()}, "leave_out"),
    ],
)
def test_a_short_trace_is_the_beginning_of_the_whole_one(settings, mode, replayed):
    plain = {"local": dfl.LocalSteps()} if "trainer" in settings else {}
    run = dfl.simulate("path", DATA, "logistic", replace(CONFIG, **settings, **plain))
    short = dfl.influence(run, 1, rounds=13)
    assert (short.mode, short.partial, max(replayed)) == (mode, True, 20)
    whole = dfl.influence(run, 1)
    assert (whole.mode, whole.partial, len(whole.rounds)) == (mode, False, 60)
    np.testing.assert_array_equal(short.norms, whole.norms[:13])
    arrival = dfl.influence(run, 1, rounds="arrival")
    assert arrival.rounds[-1] == whole.reach().half < 60


def test_a_module_without_closed_forms_is_measured_by_leaving_out():
    module = nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Linear(4, 3))
    run = dfl.simulate("path", DATA, module, dfl.SimulationConfig.plain(rounds=3))
    trace = dfl.influence(run, 0, rounds=2)
    assert trace.mode == "leave_out"
    assert (trace.norms[-1] > 0).tolist() == [True, True, True, False, False]


def test_a_short_replay_must_reach_the_next_checkpoint(run):
    moved = {t: state + (t == 10) for t, state in run.record.checkpoints.items()}
    other = replace(run, record=replace(run.record, checkpoints=moved))
    with pytest.raises(ReplayDivergedError, match="after round 10"):
        dfl.influence(other, 1, mode="exact", rounds=3)


def test_a_short_trace_does_not_pass_for_a_whole_one(run, tmp_path):
    short = dfl.influence(run, 0, rounds=5)
    assert "in the first 5 rounds" in str(short.reach())
    with pytest.raises(DflUnlearnError, match="must cover all rounds"):
        save_influence(run.save(tmp_path), short)
    for wrong in (0, [2, 5], "all"):
        with pytest.raises(DflUnlearnError, match="rounds: "):
            dfl.influence(run, 0, rounds=wrong)


def test_an_estimate_names_the_argument_that_measures(run, monkeypatch, caplog):
    limit = asked_influence._measuring_seconds(run, "exact", 20)
    monkeypatch.setattr(asked_influence, "_MOST_SECONDS", limit)
    assert (dfl.influence(run, 1, rounds=20).mode, caplog.text) == ("exact", "")
    estimate = dfl.influence(run, 1, rounds=21)
    assert (estimate.mode, len(estimate.rounds)) == ("mixing_power", 21)
    assert "mode='exact'" in caplog.text
    assert dfl.influence(replace(run, record=None), 1).mode == "mixing_power"
    assert "record=RecordPlan()" in caplog.text


@pytest.mark.long
def test_a_plot_measures_its_rounds_and_a_report_none(run, replayed, tmp_path):
    run = replace(run)  # without the traces of other tests
    view = dfl.ResultsView.of(run)
    assert (view.influence().mode, replayed) == ("mixing_power", [])
    dfl.animate(view, tmp_path / "spread.gif", rounds=[1, 4])
    assert max(replayed) == 10
    figure = dfl.plot(view, "topology", rounds=[2, 12])
    assert (view.influence().mode, max(replayed)) == ("mixing_power", 20)
    assert not any("estimated" in text.get_text() for text in figure.findobj(Text))
    front = dfl.plot(run, "influence-front", peer=1).frame()
    assert max(replayed) < 60
    assert front["round"].max() == dfl.influence(run, 1, mode="exact").reach().half
    shares = dfl.influence(run, 0, mode="exact").shares()[[1, 11]]
    np.testing.assert_allclose(figure.frame()["share"], shares.ravel())


def test_no_line_of_the_heatmap_covers_a_thin_band():
    run = dfl.simulate(
        "star", blobs([2] * 60), "logistic", dfl.SimulationConfig.plain(rounds=2)
    )
    assert not dfl.plot(run, "influence-heatmap", mode="mixing_power").axes[0].lines
