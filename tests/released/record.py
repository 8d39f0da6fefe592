"""Record what a release stores, for the tests in this folder.

Run ``python tests/released/record.py NUMBER`` with that release first on the import
path. It writes ``release<NUMBER>.tar.xz``, with committed requests and sweeps.
"""

import contextlib
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

import numpy as np

HERE = Path(__file__).parent.resolve()
MODELS = {
    "logistic": {"use": "logistic", "l2": 0.1},
    "mlp": {"use": "mlp", "hidden": [3]},
}
BASE = {
    "topology": {"use": "ring", "n": 3},
    "data": {"use": "gaussian-classes", "per_class": 12, "dim": 3},
    "training": {
        "rounds": 6,
        "local": {"learning_rate": 0.5, "lr_schedule": "inverse_sqrt"},
    },
    "forget": [{"kind": "samples", "peer": 1, "indices": [0, 2]}],
    "evaluation": {"metrics": ["test-accuracy"], "reference": False},
    "report": {"figures": [], "html": False},
}
NEWTON, WALK = {"use": "newton-fisher"}, {"use": "rr-du", "hops": 20}
REQUESTS = [
    ("logistic", NEWTON, 1),
    ("logistic", WALK, 1),
    ("logistic", {"use": "fine-tune", "rounds": 2}, 1),
    ("mlp", {"use": "retrain"}, 1),
    ("mlp", {"use": "at-peer"}, 1),
    ("mlp", NEWTON, 2),
    ("mlp", {"use": "noisy-fine-tune"}, 2),
    ("logistic", {"use": "one-shot-newton"}, 3),
]
"""The model, the protocol, and the first release that ran it."""


def sweeps(release):
    """Return the arguments of a release's sweeps, by name; seeds are left out."""
    tuned = {**BASE, "unlearning": [{"use": "fine-tune", "rounds": 2}]}
    table = {"use": "table", "file": "rows.csv", "label": "y"}
    lists = {"use": "lists", "lists": [[5, 1, 3], [9, 0, 7, 2], [8, 6]]}
    data = [
        {"use": "arrays", "file": "rows.npz"},
        {"use": "breast-cancer-unit"},
        {**BASE["data"], "partition": lists},
        *([table] if release > 1 else []),
    ]
    model = MODELS["mlp" if release > 1 else "logistic"]
    return {
        "data": {"base": tuned, "axes": {"data": data}},
        "protocols": {
            "base": {**tuned, "model": model},
            "axes": {"unlearning.0": [NEWTON, WALK]},
        },
    }


def write_folders(release):
    """Write the inputs, the runs and the sweeps into the working directory."""
    from dfl_unlearn.experiment import read_experiment, run_experiment
    from dfl_unlearn.experiment.sweeps.plan import Sweep
    from dfl_unlearn.experiment.sweeps.run import run_sweep
    from dfl_unlearn.unlearning.storage.outcomes import commit_outcome

    rows = np.random.default_rng(0).normal(3, 2, (30, 2)).round(2)
    np.savez("rows.npz", inputs=rows.astype("float32"), labels=np.arange(30) % 2 + 1)
    lines = [f"{a},{b},{k % 2}" for k, (a, b) in enumerate(rows)]
    Path("rows.csv").write_text("\n".join(["a,b,y", *lines, ""]))
    for model, protocol, since in REQUESTS:
        if release >= since:
            tables = {**BASE, "model": MODELS[model], "unlearning": [protocol]}
            experiment = read_experiment(
                {**tables, "name": f"{model}.{protocol['use']}"}
            )
            commit_outcome(run_experiment(experiment, "runs")[1][0])
    for name, arguments in sweeps(release).items():
        run_sweep(Sweep(**arguments, seeds=(0, 1)), f"sweeps/{name}")
    for pattern in ("**/tables", "sweeps/*/trained"):
        for place in list(Path().glob(pattern)):
            shutil.rmtree(place)
    for pattern in ("sweeps/*/*.csv", "sweeps/*/*.parquet", "**/log.jsonl"):
        for place in list(Path().glob(pattern)):
            place.unlink()
    for place in Path().rglob("manifest.json"):  # name no path of this machine
        place.write_text(place.read_text().replace(f"{Path.cwd()}/", ""))


def _anonymous(member):
    return member.replace(uname="", gname="", mtime=0, deep=False)


def main(number):
    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch):
        write_folders(int(number))
        with tarfile.open(HERE / f"release{number}.tar.xz", "w:xz") as archive:
            archive.add(".", filter=_anonymous)


if __name__ == "__main__":
    main(*sys.argv[1:])
