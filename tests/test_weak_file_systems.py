"""A run, its ledger, a commit and a sweep where the file system can do little."""

import errno
import fcntl
import os

import pytest
from sweep_base import tiny

from dfl_unlearn import SimulationConfig, resume, simulate
from dfl_unlearn._core.files import filesystem
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.data.formats.search_path_and_subsets import search_folders
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.trainers.dp_gossip import DpGossip
from dfl_unlearn.experiment.sweeps import Sweep, run_sweep
from dfl_unlearn.reporting.results.sweep_view import SweepView


@pytest.fixture
def weak(monkeypatch):
    """Locks, flushes, refusals of links, hard links and rights are not supported."""

    def refuse(owner, name, number, when=lambda *_: True):
        real = getattr(owner, name)

        def call(*arguments, **more):
            if when(*arguments):
                raise OSError(number, os.strerror(number))
            return real(*arguments, **more)

        monkeypatch.setattr(owner, name, call)

    monkeypatch.setattr(filesystem, "_said", set())
    refuse(fcntl, "flock", errno.ENOLCK)
    refuse(os, "fsync", errno.EINVAL)
    refuse(
        os, "open", errno.EINVAL, lambda path, flags, *_, **__: flags & os.O_NOFOLLOW
    )
    refuse(os, "link", errno.EPERM)
    refuse(os, "chmod", errno.EPERM)


def test_runs_ledgers_and_commits_work_and_give_the_same_bits(tmp_path, weak):
    data = PeerData.load("gaussian-classes", peers=4, seed=0)
    config = SimulationConfig.plain(rounds=3, trainer=DpGossip(rate=0.3))
    run = simulate("ring", data, "logistic", config, folder=tmp_path / "a")
    assert run.digest == simulate("ring", data, "logistic", config).digest
    stored = PrivacyLedger.load(tmp_path / "a" / "ledger.jsonl")
    assert stored.entries == run.ledger.entries
    longer = resume(tmp_path / "a", data=data, rounds=5)
    assert longer.state.round == 5


def test_a_user_without_a_home_can_look_for_data(monkeypatch):
    """As in a container that runs under a number which it does not know."""

    def unknown(_):
        raise KeyError("uid not found")

    for name in ("HOME", "XDG_CACHE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("pwd.getpwuid", unknown)
    assert search_folders(None)[-1].name == "dfl_unlearn"


def test_sweeps_work(tmp_path, weak):
    run_sweep(Sweep(base=tiny(), axes={"training.rounds": [1, 2]}), tmp_path / "s")
    assert [case.status for case in SweepView.open(tmp_path / "s").cases] == [
        "done"
    ] * 2
