"""A long training on one core mentions ``threads`` only where they can help."""

import os
from dataclasses import replace

import pytest
from networks import blobs

from dfl_unlearn import ExecutionConfig, SimulationConfig, simulate
from dfl_unlearn.engine.rounds.inline_backend import Inline
from dfl_unlearn.simulation.training import idle_cores_hint

CONFIG = SimulationConfig.plain(rounds=12, kernel="loop", evaluate_every=0)


@pytest.fixture
def hints(monkeypatch, caplog, progress_clock):
    """Train on a machine of eight cores, with rounds that report a given time."""
    monkeypatch.setattr(idle_cores_hint.IdleCoresHint, "_was_given", False)
    monkeypatch.setattr(idle_cores_hint, "cores", lambda: 8)
    monkeypatch.setattr(os, "cpu_count", lambda: 8)
    advance = Inline.advance

    def train(*, seconds=10.0, load=3.0, progress=True, **settings):
        monkeypatch.setattr(os, "getloadavg", lambda: (load,) * 3, raising=False)
        monkeypatch.setattr(
            Inline, "advance", lambda *x: replace(advance(*x), seconds=seconds)
        )
        config, shown = replace(CONFIG, **settings), ExecutionConfig(progress=progress)
        simulate("ring", blobs([6, 6, 6]), "logistic", config, execution=shown)
        return [line for line in caplog.messages if "threads" in line]

    return train


def test_a_long_run_names_the_idle_cores_once_per_process(hints):
    (hint,) = hints()
    assert "about 2 min more" in hint
    assert "threads=6 " in hint
    assert hints() == [hint]


@pytest.mark.parametrize(
    "case",
    [
        {"seconds": 2.0},
        {"load": 8.0},
        {"threads": 2},
        {"kernel": "stacked"},
        {"progress": False},
    ],
    ids=str,
)
def test_there_is_no_hint_where_it_would_not_help(hints, case):
    assert not hints(**case)


def test_there_is_no_hint_for_many_small_steps(hints, monkeypatch):
    monkeypatch.setitem(idle_cores_hint._STEP_SECONDS, "loop", 4.0)
    assert not hints()
