"""Run folders on file systems that keep a deleted file for as long as it is in use.

NFS renames such a file to ``.nfsXXXX``. A bindfs mount does the same, with the name
``.fuse_hiddenXXXX``.
"""

import errno
import logging
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from file_faults import killed_at
from log_records import read_intact_log_records
from networks import blobs

from dfl_unlearn import (
    ExecutionConfig,
    ForgetRequest,
    commit_outcome,
    load_run,
    resume,
    simulate,
    unlearn,
)
from dfl_unlearn._core.crash_test_hook import FAULT
from dfl_unlearn.errors import InputFileError, StoreWriteError
from dfl_unlearn.simulation.after_requests.erasure import RECEIPT
from dfl_unlearn.simulation.folder.event_log import LOG
from dfl_unlearn.simulation.folder.run_folder import RunFolder

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")

DATA = blobs([11, 14, 9, 12, 10])
OFTEN = ExecutionConfig(checkpoint_every=3)


@pytest.fixture
def mount(tmp_path):
    if not shutil.which("bindfs"):
        pytest.skip("needs bindfs")
    disk, mounted = tmp_path / "disk", tmp_path / "mounted"
    disk.mkdir()
    mounted.mkdir()
    command = ["bindfs", "-f", "--no-allow-other", disk, mounted]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as server:
        try:
            while not mounted.is_mount():
                if server.poll() is not None:
                    pytest.skip(f"bindfs cannot mount here: {server.stderr.read()}")
                time.sleep(0.01)
            yield mounted
        finally:
            server.terminate()  # it unmounts before it exits


def trained(folder=None):
    return simulate("ring", DATA, "logistic", rounds=16, execution=OFTEN, folder=folder)


def committed(run):
    request = ForgetRequest.samples(peer=2, indices=[1, 4])
    return commit_outcome(unlearn(run, request, "retrain"))


def hidden(folder):
    return [place.name for place in folder.rglob(".*")]


@pytest.mark.long
def test_a_run_is_killed_resumed_committed_and_erased_without_a_hidden_file(mount):
    folder = mount / "run"

    def train_until_killed():
        os.environ[FAULT] = "checkpoint:9:write"
        trained(folder)

    assert killed_at(train_until_killed, at=None)
    resumed = resume(folder, data=DATA, execution=OFTEN)
    assert resumed.digest == trained().digest
    assert hidden(mount) == []
    loaded = load_run(folder, data=DATA)
    after = committed(loaded)
    assert hidden(mount) == []
    after.erase()
    assert hidden(mount) == []
    assert not (folder / "record").exists()
    assert load_run(folder, data=DATA).digest == after.digest
    assert loaded.digest == resumed.digest  # both were alive until here


@pytest.mark.long
@pytest.mark.parametrize("held", ["results.jsonl", "record/norms.safetensors"])
def test_no_receipt_is_issued_while_an_erased_file_is_open(mount, held):
    run = trained(folder := mount / "run")
    with (folder / held).open("rb"):
        after = committed(run)
        for _ in range(2):
            with pytest.raises(StoreWriteError, match=r"close (that|the) program"):
                after.erase()
        assert not (folder / RECEIPT).exists()
    assert "hidden" not in after.erase().receipt
    assert hidden(mount) == []


def test_erasure_deletes_the_copies_that_a_crashed_nfs_client_left(tmp_path):
    run = committed(trained(tmp_path / "run"))
    run.erase()
    copies = [".nfs0000000000a1b2c300000007", "state/.nfs.20051f3a.04d2"]
    for name in [*copies, ".nfs-notes"]:
        (run.folder / name).write_text("from before the request")
    assert sorted(run.erase().deleted) == copies
    assert hidden(run.folder) == [".nfs-notes"]


@pytest.mark.parametrize("number", [errno.ENOENT, errno.ESTALE])
def test_a_file_that_is_being_replaced_is_read_again(tmp_path, monkeypatch, number):
    folder = RunFolder.create(tmp_path, "run")
    folder.write_text("note", "new")
    read, failures = Path.read_bytes, [OSError(number, os.strerror(number))] * 2

    def read_while_replaced(path):
        if failures:
            raise failures.pop()
        return read(path)

    monkeypatch.setattr(Path, "read_bytes", read_while_replaced)
    assert folder.read_text("note") == "new"
    with pytest.raises(InputFileError, match="got no such file"):
        folder.read_text("another")


def test_nothing_that_was_read_keeps_a_file_open_or_mapped(tmp_path):
    folder = RunFolder(trained(tmp_path / "run").folder)
    with folder.locked():
        logging.getLogger("dfl_unlearn").warning("a line for the log")
    run = load_run(folder.root, data=DATA)
    readers = folder.records(), read_intact_log_records(folder.path(LOG))
    assert all(map(next, readers))
    process = psutil.Process()
    in_use = [file.path for file in (*process.open_files(), *process.memory_maps())]
    assert [path for path in in_use if path.startswith(str(folder.root))] == []
    assert run.record is not None
