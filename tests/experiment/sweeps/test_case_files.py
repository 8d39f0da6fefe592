"""A case's files travel between folders whole, with their links and permissions."""

import os

import pytest
from sweep_base import tiny

from dfl_unlearn import cli
from dfl_unlearn._core.files.config_file import to_toml
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.experiment.sweeps import case_file_transfer, run
from dfl_unlearn.experiment.sweeps.case_file_transfer import pack_case, unpack_case

PUBLIC = (b"new", False)


def sweep_in(folder):
    folder.mkdir(exist_ok=True)
    (folder / "lock").touch()
    return folder


def test_links_to_a_donor_and_private_files_survive_the_round_trip(tmp_path):
    driver, node = sweep_in(tmp_path / "driver"), sweep_in(tmp_path / "node")
    donated = {"cases/a/run/params": (b"weights", False), "trained/k/a.json": PUBLIC}
    unpack_case(driver, "a", donated)
    unpack_case(node, "a", pack_case(driver, "a"))
    unpack_case(node, "b", {"cases/b/key": (b"secret", True)})
    os.link(node / "cases/a/run/params", node / "cases/b/params")
    answer = pack_case(node, "b", donated)
    assert answer["cases/b/params"] == "cases/a/run/params"
    unpack_case(driver, "b", answer)
    assert (driver / "cases/b/params").samefile(driver / "cases/a/run/params")
    assert (driver / "cases/b/key").stat().st_mode & 0o777 == 0o600
    assert pack_case(node, "a").keys() == donated.keys()


def test_a_folder_is_replaced_whole_or_not_at_all(tmp_path, monkeypatch):
    unpack_case(sweep_in(tmp_path), "a", {"cases/a/old": (b"old", False)})
    before = pack_case(tmp_path, "a")
    with pytest.raises(DflUnlearnError, match="must be inside"):
        unpack_case(tmp_path, "a", {"cases/a/new": PUBLIC, "../outside": PUBLIC})
    with monkeypatch.context() as patch:
        patch.setattr(
            case_file_transfer, "flush_tree", lambda _: os.stat(tmp_path / "none")
        )
        with pytest.raises(DflUnlearnError):
            unpack_case(tmp_path, "a", {"cases/a/new": PUBLIC})
    unpack_case(tmp_path, "a", {})  # the answer for a lost worker
    assert pack_case(tmp_path, "a") == before
    unpack_case(tmp_path, "a", {"cases/a/new": PUBLIC})
    assert [p.name for p in (tmp_path / "cases").rglob("*")] == ["a", "new"]


def test_a_case_that_leaves_no_results_fails_the_command(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(run, "run_case", lambda **_: None)
    (tmp_path / "tiny.toml").write_text(to_toml(tiny()))
    words = ["sweep", str(tmp_path / "tiny.toml"), "--jobs", "1"]
    with pytest.raises(SystemExit) as stop:
        cli.main([*words, "--runs", str(tmp_path)])
    assert stop.value.code == 5
    assert "its results must be in" in capsys.readouterr().err
