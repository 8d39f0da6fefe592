"""The files of file managers count neither in sweeps nor in the add-ons' folders."""

import shutil

import pytest
from sweep_base import tiny
from test_other_machines import littered

from dfl_unlearn import Sweep, run_sweep
from dfl_unlearn.errors import InputFileError, InvalidArgumentError
from dfl_unlearn.reporting.results.flower_app import check_output_folder
from dfl_unlearn.reporting.results.sweep_view import SweepView


def test_a_sweep_starts_and_continues_among_a_file_managers_files(tmp_path):
    sweep = Sweep(base=tiny(), axes={"training.rounds": [1, 2]})
    littered(tmp_path / "cases")
    run_sweep(sweep, littered(tmp_path))
    first = SweepView.open(tmp_path).cases[0]
    shutil.rmtree(tmp_path / "cases" / first.name)
    (tmp_path / "cases" / first.name).mkdir()  # as if killed before it started
    for folder in [place for place in tmp_path.rglob("*") if place.is_dir()]:
        littered(folder)
    run_sweep(sweep, tmp_path)
    assert [case.status for case in SweepView.open(tmp_path).cases] == ["done"] * 2


def test_a_flower_app_accepts_a_folder_with_a_file_managers_files(tmp_path):
    check_output_folder(littered(tmp_path))
    (tmp_path / ".env").touch()
    with pytest.raises(InputFileError, match="one with files"):
        check_output_folder(tmp_path)


def test_a_language_model_accepts_a_folder_with_a_file_managers_files(tmp_path):
    pytest.importorskip("transformers")
    from dfl_unlearn.language.models import free_folder

    assert free_folder(littered(tmp_path)) == tmp_path
    (tmp_path / ".env").touch()
    with pytest.raises(InvalidArgumentError, match="must be empty"):
        free_folder(tmp_path)
