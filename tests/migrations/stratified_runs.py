"""Runs of 0.10.0, the last release whose default split was stratified.

``python stratified_runs.py``, with that release on the path, writes them into the
current folder. ``stratified_runs.tar.xz`` holds them.
"""

import json
import shutil
from pathlib import Path

import numpy as np
import pandas as pd

import dfl_unlearn as dfl
from dfl_unlearn.experiment import read_experiment, run_experiment

TABLE = {"use": "table", "file": "rows.csv", "label": "ill", "id": "id"}


def patients():
    k = np.arange(60)
    return pd.DataFrame({"id": [f"P{x}" for x in k], "age": 30 + k * 7 % 41}).assign(
        ill=(k % 3 == 0) * 1
    )


def frame():
    return dfl.PeerData.from_table(patients(), "ill", id="id", peers=3)


def file():
    return dfl.PeerData.from_table("rows.csv", "ill", id="id", peers=3)


def no_ids():
    return dfl.PeerData.from_table("rows.csv", "ill", features=["age"], peers=3)


def arrays():
    return dfl.PeerData.load("arrays", 3, dataset_options={"file": "rows.npz"})


RUNS = frame, file, no_ids, arrays

if __name__ == "__main__":
    table = patients()
    table.to_csv("rows.csv", index=False)
    np.savez("rows.npz", inputs=table[["age"]] / 50, labels=table["ill"])
    for read in RUNS:
        dfl.simulate("ring", read(), "logistic", rounds=2, seed=0, folder=read.__name__)
    tables = {
        "name": "experiment",
        "seed": 0,
        "data": TABLE,
        "topology": {"use": "ring", "n": 3},
        "training": {"rounds": 2},
    }
    run_experiment(read_experiment(tables), ".")
    Path("experiment/report.html").unlink()
    shutil.rmtree("experiment/figures")
    for manifest in Path().glob("*/manifest.json"):  # the files are found beside a run
        text = manifest.read_text().replace(f"{Path.cwd()}/", "")
        manifest.write_text(json.dumps(json.loads(text)))
