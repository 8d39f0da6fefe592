"""Record what a release stores, for the tests in this folder.

Run ``python tests/released/record.py NUMBER`` with that release first on the import
path. It writes ``release<NUMBER>.tar.xz``, with committed requests and sweeps, and adds
the release's modules, names and commands to ``interface.txt`` and its defaults to
``defaults.json``. Between releases, ``--defaults`` writes only the last.
"""

import contextlib
import dataclasses
import inspect
import json
import pkgutil
import re
import shutil
import sys
import tarfile
import tempfile
from importlib import import_module
from pathlib import Path

import numpy as np

from dfl_unlearn.registry import Registry

HERE = Path(__file__).parent.resolve()
KINDS = [
    "protocols",
    "baselines",
    "methods",
    "trainers",
    "faults",
    "schedules",
    "datasets",
    "partitions",
    "models",
    "topologies",
    "mixing",
]
CLASSES = [
    "Experiment",
    "GraphForm",
    "RequestForm",
    "FeatureOptions",
    "BackdoorSettings",
]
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


def defaults():
    """Return the defaults of all registered entries and of an experiment's tables."""
    found, entries = {}, {}

    def add(kind, entry):
        if dataclasses.is_dataclass(entry):
            values = {
                f.name: f.default_factory()
                if callable(f.default_factory)
                else f.default
                for f in dataclasses.fields(entry)
            }
        else:
            values = {
                k: p.default for k, p in inspect.signature(entry).parameters.items()
            }
        for name, value in values.items():
            if (
                value is not dataclasses.MISSING
                and value is not inspect.Parameter.empty
            ):
                found.update(_flat(f"{kind}: {name}", value))

    package = import_module("dfl_unlearn")
    for module in pkgutil.walk_packages(package.__path__, "dfl_unlearn."):
        if not re.search(r"\bray|flower|cli|__main__|language|modal", module.name):
            for name, value in list(vars(import_module(module.name)).items()):
                if name in CLASSES:
                    entries[name] = value
                elif isinstance(value, Registry) and value.kind in KINDS:
                    entries |= {
                        f"{value.kind} {x}": value.get(x) for x in value.names()
                    }
    for kind, entry in entries.items():
        if entry.__module__.startswith("dfl_unlearn."):
            add(kind, entry)
    return found


def _flat(name, value):
    if dataclasses.is_dataclass(value):
        yield name, type(value).__name__
        for field in dataclasses.fields(value):
            yield from _flat(f"{name}.{field.name}", getattr(value, field.name))
    else:
        yield name, repr(sorted(value) if isinstance(value, frozenset) else value)


def interface():
    """Yield each module, top-level name and command, with its parameters or options."""
    from typer.main import get_command

    package = import_module("dfl_unlearn")
    for module in pkgutil.walk_packages(package.__path__, "dfl_unlearn."):
        if not module.name.endswith("__main__"):
            yield f"module {module.name}", []
    for name in package.__all__:
        parameters = []
        with contextlib.suppress(TypeError, ValueError):  # it has no signature
            parameters = list(inspect.signature(getattr(package, name)).parameters)
        yield f"name dfl_unlearn:{name}", parameters
    commands = get_command(import_module("dfl_unlearn.cli").app).commands
    for name, command in commands.items():
        options = [o for p in command.params for o in p.opts + p.secondary_opts]
        yield f"command {name}", [o for o in options if o.startswith("--")]


def extend_interface(place):
    rows = [line.split() for line in place.read_text().splitlines()]
    entries = {f"{kind} {name}": words for kind, name, *words in rows}
    for key, words in interface():
        entries[key] = list(dict.fromkeys([*entries.get(key, []), *words]))
    lines = (" ".join([key, *words]) + "\n" for key, words in entries.items())
    place.write_text("".join(sorted(lines)))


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


def main(number, *options):
    place = HERE / "defaults.json"
    known = json.loads(place.read_text()) if place.is_file() else {}
    earlier = {k: x for r in known if int(r) < int(number) for k, x in known[r].items()}
    known[number] = {k: x for k, x in defaults().items() if earlier.get(k) != x}
    place.write_text(json.dumps(known, indent=0, sort_keys=True) + "\n")
    if "--defaults" in options:
        return
    extend_interface(HERE / "interface.txt")
    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch):
        write_folders(int(number))
        with tarfile.open(HERE / f"release{number}.tar.xz", "w:xz") as archive:
            archive.add(".", filter=_anonymous)


if __name__ == "__main__":
    main(*sys.argv[1:])
