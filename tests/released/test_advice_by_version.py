"""A stored sweep names the version that computed it, if that is an earlier one."""

import json
import tarfile
from pathlib import Path

import pytest

import dfl_unlearn as dfl
from dfl_unlearn.migrations.opened import stored_results

HERE = Path(__file__).parent
STUDY = {
    "topology": "ring",
    "data": {"use": "gaussian-classes", "per_class": 40, "dim": 4},
    "model": {"use": "mlp", "hidden": [5]},
    "peers": 4,
    "config": dfl.SimulationConfig.plain(rounds=6),
    "request": dfl.ForgetRequest.samples(1, [0, 1]),
    "progress": False,
}


def mark_as_written_by(version, folder):
    for file in folder.glob("**/manifest.json"):
        manifest = json.loads(file.read_text())
        if "training" in manifest:
            manifest["versions"]["dfl_unlearn"] = version
            file.write_text(json.dumps(manifest))


def version_notes(folder):
    notes = dfl.BenchmarkResult.of(folder).notes
    return [x for x in notes if x.kind.startswith(stored_results.EARLIER_VERSION)]


def test_a_study_of_0_6_names_its_version_and_the_changelog(tmp_path):
    with tarfile.open(HERE / "paper_methods7.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    (note,) = version_notes(tmp_path / "sweep")
    assert "Version 0.6.0 computed these results" in note
    assert "CHANGELOG.md" in note
    printed = " ".join(str(dfl.BenchmarkResult.of(tmp_path / "sweep")).split())
    assert note in printed


@pytest.mark.long
@pytest.mark.parametrize("requests", [1, 2])
def test_only_a_study_of_an_earlier_version_has_the_note(requests, tmp_path):
    asked = [dfl.ForgetRequest.samples(1, [k]) for k in range(requests)]
    study = STUDY | {"request": asked[0] if requests == 1 else asked}
    dfl.benchmark(**study, protocols=["fine-tune", "retrain"], folder=tmp_path)
    assert version_notes(tmp_path) == []
    mark_as_written_by("0.9.0", tmp_path)
    (note,) = version_notes(tmp_path)
    assert "Version 0.9.0" in note
