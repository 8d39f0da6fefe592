"""Cases flush their files once, and a machine that goes down before costs no result."""

import errno
import os
import sys
from pathlib import Path

import pytest
from file_faults import killed_at, watched
from sweep_base import forgetting

from dfl_unlearn._core.files import deferred_flush
from dfl_unlearn.accounting.noise import clip_and_add_noise
from dfl_unlearn.errors import StoreCorruptError
from dfl_unlearn.experiment.sweeps import Sweep, failed_cases, run_sweep
from dfl_unlearn.reporting.results.sweep_view import SweepView
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.simulator import load_run

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs a boot id")


def sweep(**settings):
    base = forgetting()
    base["unlearning"][0].update(settings)
    return Sweep(base=base, axes={}, seeds=(0,))


def results(folder):
    view = SweepView.open(folder)
    rows = [repr(row) for row in view.table.rows if "wall" not in row["metric"]]
    return [(case.status, case.digest) for case in view.cases], rows


def markers(folder):
    return list(folder.glob("cases/.*.unflushed"))


class Disk:
    """Notes the file operations of a sweep, and what a flush has made durable."""

    def __init__(self):
        self.flushed, self.operations = {}, []

    def __call__(self, number, name, args, real):
        self.operations.append((name, args))
        if name == "fsync":
            place = Path(f"/proc/self/fd/{args[0]}")
            self.flushed[place.stat().st_ino] = self.content(place)

    @staticmethod
    def content(place):
        return sorted(os.listdir(place)) if place.is_dir() else place.read_bytes()

    def lacks(self, case):
        return [
            place.name
            for place in (case, *case.rglob("*"))
            if place.name not in ("lock", "log.jsonl")
            and self.flushed.get(place.stat().st_ino) != self.content(place)
        ]

    def flushes(self):
        return sum(name == "fsync" for name, _ in self.operations)


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """No test depends on how long a case takes."""
    monkeypatch.setattr(deferred_flush, "LONGEST_S", 1e9)


def killed_before_its_flush(folder):
    """Return the folder of a case that has written all but ``case.json``."""

    def action():
        deferred_flush.flush_tree = lambda _: os.kill(os.getpid(), 9)
        run_sweep(sweep(), folder)

    assert killed_at(action, 0)
    (case,) = SweepView.open(folder).cases
    assert case.status == "partial"
    assert len(markers(folder)) == 1
    return case.folder


def test_all_is_on_the_disk_before_the_marker_goes_and_with_fewer_flushes(
    tmp_path, monkeypatch
):
    disk, lacking = Disk(), []

    def before(number, name, args, real):
        if name == "unlink" and markers(tmp_path / "a") == [Path(args[0])]:
            (case,) = (tmp_path / "a").glob("cases/[!.]*")
            lacking.append(disk.lacks(case))
        disk(number, name, args, real)

    with watched(before):
        run_sweep(sweep(), tmp_path / "a")
    assert lacking == [[]]
    assert disk.lacks(SweepView.open(tmp_path / "a").cases[0].folder) == []
    assert markers(tmp_path / "a") == []
    monkeypatch.setattr(deferred_flush, "_boot_id", lambda: b"")
    with watched(singly := Disk()):
        run_sweep(sweep(), tmp_path / "b", share=False)
    assert disk.flushes() < singly.flushes()
    assert results(tmp_path / "a") == results(tmp_path / "b")


def test_a_long_case_flushes_as_it_goes(tmp_path, monkeypatch):
    monkeypatch.setattr(deferred_flush, "LONGEST_S", 0)
    disk, marked = Disk(), []

    def before(number, name, args, real):
        if name == "replace" and Path(args[1]).name == "done.json":
            marked.append(markers(tmp_path))
        disk(number, name, args, real)

    with watched(before):
        run_sweep(sweep(), tmp_path)
    assert marked == [[]]
    assert disk.lacks(SweepView.open(tmp_path).cases[0].folder) == []


def test_a_killed_case_goes_on_and_is_flushed_by_whoever_locks_it(tmp_path):
    case = killed_before_its_flush(tmp_path / "a")
    trained = (case / "done.json").stat()
    with watched(disk := Disk()), RunFolder(case).locked():
        assert disk.lacks(case) == []
        assert markers(tmp_path / "a") == []
    run_sweep(sweep(), tmp_path / "a")
    assert (case / "done.json").stat().st_mtime_ns == trained.st_mtime_ns
    assert list(case.parent.iterdir()) == [case]


def test_after_a_restart_a_case_is_refused_kept_and_begun_anew(tmp_path, monkeypatch):
    case = killed_before_its_flush(tmp_path / "runs/a")
    monkeypatch.setattr(deferred_flush, "_boot_id", lambda: b"another start")
    lost = case / "record/round-000000.safetensors"
    whole = lost.read_bytes()
    lost.write_bytes(damaged := whole[:-16] + b"\1" * 16)
    with pytest.raises(StoreCorruptError, match=r"crashed.*run its sweep again"):
        load_run(case)
    run_sweep(sweep(), tmp_path / "runs/b")  # beside it, and takes nothing from it
    name = lost.relative_to(case.parent)
    assert (tmp_path / "runs/b/cases" / name).read_bytes() == whole
    run_sweep(sweep(), tmp_path / "runs/a")
    assert lost.read_bytes() == whole
    assert Path(f"{case}.cut-off-1", lost.relative_to(case)).read_bytes() == damaged
    assert results(tmp_path / "runs/a") == results(tmp_path / "runs/b")
    assert markers(tmp_path / "runs/a") == []


def test_the_charge_is_on_the_disk_before_secure_noise_is_drawn(tmp_path, monkeypatch):
    disk, found, draw = Disk(), [], clip_and_add_noise.discrete_gaussian_grid_noise

    def drawn(*given):
        (case,) = tmp_path.glob("cases/[!.]*")
        found.append((markers(tmp_path), disk.lacks(case)))
        return draw(*given)

    monkeypatch.setattr(clip_and_add_noise, "discrete_gaussian_grid_noise", drawn)
    with watched(disk):
        run_sweep(sweep(noise_mode="secure"), tmp_path)
    assert found == [([], [])]


def test_a_case_whose_flush_fails_is_not_complete_and_begins_anew(
    tmp_path, monkeypatch
):
    def fail(folder):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patch:
        patch.setattr(deferred_flush, "flush_tree", fail)
        run_sweep(sweep(), tmp_path)
    (case,) = SweepView.open(tmp_path).cases
    assert "input/output error" in case.error
    run_sweep(sweep(), tmp_path, retry_failed=True)
    assert not failed_cases(tmp_path)
    assert len(list(tmp_path.glob("cases/*.cut-off-1"))) == 1
