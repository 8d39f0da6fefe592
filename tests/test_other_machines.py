"""Other libraries in the process, legacy encodings and the files of file managers."""

import io
import os
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import scipy.linalg
from networks import blobs
from threadpoolctl import threadpool_info

from dfl_unlearn import load_run, simulate
from dfl_unlearn.cli import main
from dfl_unlearn.engine.blas_threads import BLAS_FIELDS, blas_report
from dfl_unlearn.errors import InputFileError

DATA = blobs([8, 11, 9])
LITTER = [".DS_Store", "._.DS_Store", "Thumbs.db", "desktop.ini", ".directory"]
NUMPYS_BLAS = list(Path(np.__file__).parents[1].glob("numpy.libs/*openblas*"))
needs_numpys_wheel = pytest.mark.skipif(not NUMPYS_BLAS, reason="needs NumPy's wheel")

WITH_ANOTHER_BLAS = """
import ctypes, sys
import numpy
from threadpoolctl import threadpool_info

ctypes.CDLL(sys.argv[1])
assert sys.argv[1] in [pool["filepath"] for pool in threadpool_info()]

from networks import blobs
from dfl_unlearn import simulate

print(simulate("ring", blobs([8, 11, 9]), "logistic", rounds=2).digest)
"""


@pytest.mark.long
@needs_numpys_wheel
def test_the_blas_of_a_library_imported_first_does_not_change_the_digest(tmp_path):
    copy = shutil.copy(NUMPYS_BLAS[0], tmp_path / "libopenblas-of-another-wheel.so")
    done = subprocess.run(
        [sys.executable, "-c", WITH_ANOTHER_BLAS, copy],
        env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
        capture_output=True,
        text=True,
    )
    digest = simulate("ring", DATA, "logistic", rounds=2).digest
    assert done.stdout.strip() == digest, done.stderr


@needs_numpys_wheel
def test_digests_still_include_numpys_blas_and_not_scipys():
    assert scipy.linalg.det(np.eye(2)) == 1  # its BLAS is loaded
    own = [
        {field: pool.get(field) for field in BLAS_FIELDS}
        for pool in threadpool_info()
        if pool["user_api"] == "blas"
        and Path(pool["filepath"]).parent.name in ("numpy.libs", "torch.libs", "lib")
    ]
    assert own
    assert blas_report() == sorted(own, key=str)


@pytest.mark.parametrize(
    ("encoding", "errors", "epsilon"),
    [
        ("latin-1", "strict", r"\u03b5"),
        ("ascii", "surrogateescape", r"\u03b5"),
        ("iso8859-7", "strict", "ε"),
        ("utf-8", "strict", "ε"),
    ],
)
def test_output_escapes_only_what_its_encoding_lacks(
    encoding, errors, epsilon, monkeypatch
):
    stream = io.TextIOWrapper(io.BytesIO(), encoding, errors)
    monkeypatch.setattr(sys, "stdout", stream)
    with pytest.raises(SystemExit) as ended:
        main(["list"])
    assert ended.value.code == 0
    assert epsilon in stream.buffer.getvalue().decode(encoding)


def littered(folder):
    folder.mkdir(parents=True, exist_ok=True)
    for name in LITTER:
        (folder / name).write_bytes(b"\0\5\26\7")
    return folder


def test_a_folder_with_only_a_file_managers_files_takes_a_run(tmp_path):
    run = simulate("ring", DATA, "logistic", rounds=2, folder=littered(tmp_path))
    assert load_run(tmp_path, data=DATA).digest == run.digest
    assert all((tmp_path / name).exists() for name in LITTER)


@pytest.mark.parametrize("own", [".env", "DS_Store", "._drafts/notes.txt"])
def test_any_other_file_still_makes_a_folder_occupied(tmp_path, own):
    (littered(tmp_path) / own).parent.mkdir(exist_ok=True)
    (tmp_path / own).touch()
    with pytest.raises(InputFileError, match="must be a run folder"):
        simulate("ring", DATA, "logistic", rounds=2, folder=tmp_path)
