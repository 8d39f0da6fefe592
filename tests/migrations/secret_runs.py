"""Runs of 0.9.0, the first release whose noise is secret.

``python secret_runs.py``, with that release on the path, writes them into the current
folder. ``secret_runs.tar.xz`` holds them; their secrets protect nothing.
"""

import shutil
from contextlib import suppress
from types import SimpleNamespace

import numpy as np
import pandas as pd

import dfl_unlearn as dfl


def patients(age=61):
    """Return a table in which the patient P3 has this age."""
    rows = np.arange(72)
    table = pd.DataFrame(
        {
            "id": [f"P{k}" for k in rows],
            "age": 30.0 + rows * 7 % 41,
            "site": ["north"] * 32 + ["east"] * 22 + ["south"] * 18,
            "ill": rows % 2,
        }
    )
    table.loc[3, "age"] = age
    return dfl.PeerData.from_table(
        table, "ill", peer="site", id="id", statistics="train", classes=[0, 1]
    )


def private(folder, **options):
    data = dfl.PeerData.load("gaussian-classes", peers=3)
    trainer = dfl.DpGossip(noise_multiplier=3.0)
    return dfl.simulate(
        "path", data, "logistic", rounds=8, trainer=trainer, folder=folder, **options
    )


def kill(info):
    if info.round == 5:
        raise KeyboardInterrupt


def forgotten_twice(folder):
    """Forget P3 with a protocol that keeps the statistics, and then retrain."""
    run = dfl.simulate("path", patients(), "logistic", rounds=4, folder=folder)
    for name, protocol in ("P3", "newton-fisher"), ("P10", "retrain"):
        request = dfl.ForgetRequest.records([name])
        run = dfl.commit_outcome(dfl.unlearn(run, request, protocol))
    return run


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        private(
            "killed",
            execution=dfl.ExecutionConfig(checkpoint_every=2),
            callbacks=[SimpleNamespace(on_round=kill)],
        )
    shutil.copytree("killed", "finished")
    dfl.resume("finished")
    forgotten_twice("committed")
    shutil.copytree("committed", "erased")
    dfl.load_run("erased", data=patients()).erase()
