"""What the Ray engine does when something dies, is silent or has no memory."""

import logging
import os
import signal

import psutil
import pytest
from ray_jobs import ROUGH, ROWS, After, clean, hooked, kill, on_ray, worker_processes

from dfl_unlearn import resume
from dfl_unlearn.engine.available_resources import count_oom_kills
from dfl_unlearn.engine.config import ExecutionConfig
from dfl_unlearn.engine.ray import backend, worker_pool
from dfl_unlearn.engine.ray.health_and_shutdown import RaySession
from dfl_unlearn.engine.ray.runtime import ray_session
from dfl_unlearn.errors import ResourceError, StalledError


@pytest.fixture(scope="module")
def session():
    with ray_session(4) as running:
        yield running


@pytest.mark.ray
@pytest.mark.parametrize(
    ("entries", "rebuilt"),
    [
        (["worker:17:after-compute:0"], 1),
        pytest.param(
            ["worker:1:before-compute:2", "worker:30:during-return:1"],
            2,
            marks=pytest.mark.slow,
        ),
    ],
    ids=["middle", "first and last"],
)
def test_a_death_in_a_round_changes_no_bit(shared_ray, monkeypatch, entries, rebuilt):
    there = hooked(monkeypatch, *entries)
    assert there.info["execution"]["rebuilt"] == rebuilt
    assert there.digest == clean().digest


@pytest.mark.slow
@pytest.mark.ray
def test_a_death_in_a_network_that_fails_itself_changes_no_bit(session, monkeypatch):
    there = hooked(monkeypatch, "worker:16:after-compute:1", config=ROUGH)
    assert there.info["execution"]["rebuilt"] == 1
    assert there.digest == clean(ROUGH).digest != clean().digest


@pytest.mark.ray
@pytest.mark.slow
def test_a_block_may_lose_its_worker_so_often_and_not_once_more(session, monkeypatch):
    there = hooked(monkeypatch, "worker:7:before-compute:1:2", max_block_retries=2)
    assert there.info["execution"]["rebuilt"] == 2
    assert there.digest == clean().digest
    with pytest.raises(
        ResourceError, match=r"^round 7: the workers of blocks 2, 3 died 3 times"
    ) as caught:
        hooked(monkeypatch, "worker:7:before-compute:1:3", max_block_retries=2)
    assert caught.value.exit_code == 5
    assert "ActorDiedError" in type(caught.value.__cause__).__name__


@pytest.mark.slow
@pytest.mark.ray
def test_a_run_takes_over_the_workers_of_the_one_before(session):
    def pids(run):
        return {worker["pid"] for worker in run.info["execution"]["workers"]}

    first, second = on_ray(), on_ray()
    assert pids(second) == pids(first)
    assert second.digest == first.digest == clean().digest
    assert len(session.idle) >= 3
    for process in worker_processes():  # dead ones are not taken over
        kill(process)
    third = on_ray()
    assert not pids(third) & pids(first)
    assert third.info["execution"]["rebuilt"] == 0
    assert third.digest == clean().digest


@pytest.mark.ray
@pytest.mark.alone
def test_no_finished_block_for_too_long_ends_the_run(session, tmp_path, monkeypatch):
    stopped = []

    def stop():
        # The limit is short only from now on, so the workers may start at any pace.
        limit = property(lambda _: 2.0, lambda *_: None)
        monkeypatch.setattr(ExecutionConfig, "stall_timeout_s", limit)
        stopped.extend(worker_processes())
        for process in stopped:
            process.suspend()

    try:
        with pytest.raises(
            StalledError,
            match=r"^no block finished for 2 s \(round 5, waiting for blocks "
            r"0, 1, 2, 3, 4, 5; workers alive: 3\). Rounds up to the last checkpoint "
            r"are saved; resume with: dfl-unlearn resume .*/a$",
        ) as caught:
            on_ray(
                callbacks=[After(4, stop)],
                checkpoint_every=3,
                folder=tmp_path / "a",
            )
        assert caught.value.exit_code == 7
    finally:
        monkeypatch.undo()
        for process in stopped:
            if process.is_running():
                process.resume()
    assert resume(tmp_path / "a", data=ROWS).digest == clean().digest


@pytest.mark.ray
@pytest.mark.slow
@pytest.mark.alone
def test_a_late_worker_is_replaced(session):
    def stop():
        os.kill(worker_processes()[-1].pid, signal.SIGSTOP)

    on_ray()  # all workers are there
    there = on_ray(callbacks=[After(4, stop)], block_timeout_s=3.0)
    assert there.digest == clean().digest


class Scarce:
    """Lets workers die of too little memory in some tries of a round."""

    def __init__(self, monkeypatch, session, times):
        self.left, self.session = times, session
        self.counts = []
        step = backend.RayBackend._run_round

        def one(engine, t):
            found = step(engine, t)
            if t == 5 and self.left:
                self.left -= 1
                self.counts.append(len(engine._cut))
                raise session.ray.exceptions.OutOfMemoryError("node is 97 % full")
            return found

        monkeypatch.setattr(backend.RayBackend, "_run_round", one)


@pytest.mark.ray
@pytest.mark.slow
def test_too_little_memory_halves_the_workers_twice_and_changes_no_bit(
    session, monkeypatch
):
    scarce = Scarce(monkeypatch, session, 2)
    there = on_ray(workers=4)
    assert scarce.counts == [4, 2]
    assert [w["blocks"] for w in there.info["execution"]["workers"]] == [[*range(6)]]
    assert there.digest == clean().digest


@pytest.mark.ray
@pytest.mark.slow
@pytest.mark.parametrize("workers", [4, 2])
def test_too_little_memory_for_one_worker_ends_the_run_with_advice(
    session, monkeypatch, workers
):
    scarce = Scarce(monkeypatch, session, 9)
    # 2 copies of 2 rows of 200 float32, and a sixth of 438 rows of 19 float32 + int64.
    with pytest.raises(
        ResourceError,
        match=r"^round 6: memory ran out with 1 workers, after . halvings; a block "
        r"of 2 peers needs 0.00933 MB besides its process: lower block_peers",
    ) as caught:
        on_ray(workers=workers)
    assert scarce.counts == {4: [4, 2, 1], 2: [2, 1]}[workers]
    assert isinstance(caught.value.__cause__, session.ray.exceptions.OutOfMemoryError)


@pytest.mark.ray
@pytest.mark.slow
def test_a_worker_that_the_kernel_ended_counts_as_too_little_memory(
    session, monkeypatch
):
    kills = [7]
    monkeypatch.setattr(backend, "count_oom_kills", lambda: kills[0])

    def strike():
        kills[0] += 1
        kill(worker_processes()[-1])

    on_ray(workers=4)
    there = on_ray(workers=4, callbacks=[After(3, strike)])
    assert len(there.info["execution"]["workers"]) == 2
    assert there.digest == clean().digest


def test_kills_of_the_kernel_are_counted():
    assert count_oom_kills() >= 0


@pytest.mark.ray
@pytest.mark.slow
def test_another_order_of_completion_changes_no_bit(session, monkeypatch):
    for seed in range(2):
        there = hooked(monkeypatch, f"delay:30:{seed}")
        assert there.digest == clean().digest


# --- Ray itself ---------------------------------------------------------------------


@pytest.mark.ray
def test_ray_prints_nothing_where_results_go(session, capsys, caplog):
    from ray._private import worker

    with caplog.at_level(logging.DEBUG, logger="dfl_unlearn"):
        worker.print_to_stdstream(
            {"lines": ["a worker died"], "pid": "raylet", "is_err": False},
            ignore_prefix=False,
        )
    assert capsys.readouterr() == ("", "")
    assert "a worker died" in caplog.text


def test_ray_itself_restarts_nothing():
    assert worker_pool._RESTARTS == 0


def test_a_session_without_its_daemon_says_so():
    sleeper = psutil.Popen(["sleep", "60"])
    session = object.__new__(RaySession)
    process = psutil.Process(sleeper.pid)
    process.info = {"name": "raylet"}
    session._daemons, session._far, session._cause = [process], False, ""
    session._looked = 0.0
    assert session.is_alive()
    sleeper.kill()
    sleeper.wait()
    session._looked = 0.0
    with pytest.raises(ResourceError, match=r"Ray's raylet .* has ended") as caught:
        session.check()
    assert caught.value.exit_code == 5
    assert not session.is_alive()
