"""The package works without POSIX features and without the libraries that are optional.

The tests imitate such environments.
"""

import re
import subprocess
import sys
import tomllib
from importlib.metadata import requires

import pytest
from packaging.requirements import Requirement
from test_docs import ROOT

from dfl_unlearn import PeerData, simulate

IN_MEMORY = """
from dfl_unlearn import ExecutionConfig, ForgetRequest, PeerData
from dfl_unlearn import compare, plot, simulate
from dfl_unlearn.errors import DependencyError

data = PeerData.load("digits", peers=4)
run = simulate("ring", data, "logistic", rounds=5)
request = ForgetRequest.whole_peer(1)
assert "one-shot-newton" in str(compare(run, request, ["one-shot-newton", "retrain"]))
plot(run, "influence-hops", peer=1).save("influence.png")

def refused(call):
    try:
        call()
    except DependencyError as error:
        print(error)
    else:
        print("no error")

on_ray = ExecutionConfig(engine="ray", workers=2)
refused(lambda: simulate("ring", data, "logistic", rounds=1, execution=on_ray))
"""

WINDOWS = """
import os, signal, sys
import matplotlib.pyplot, pandas, psutil, sklearn.datasets, torch

sys.modules["fcntl"] = sys.modules["resource"] = None
for name in "O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK getuid geteuid pwrite".split():
    delattr(os, name)
for name in "SIGALRM SIGKILL pthread_sigmask setitimer".split():
    delattr(signal, name)
fork_hook = os.register_at_fork
del os.register_at_fork
import dfl_unlearn._core.progress
os.register_at_fork = fork_hook  # this platform's standard library needs it
"""


def run_script(text, folder):
    done = subprocess.run(
        [sys.executable, "-c", text], cwd=folder, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


@pytest.mark.long
def test_without_posix_runs_in_memory_work_and_the_rest_names_wsl(tmp_path):
    more = """
refused(lambda: simulate("ring", data, "logistic", rounds=1, folder="runs/a"))
"""
    said = run_script(WINDOWS + IN_MEMORY + more, tmp_path)
    assert [line.partition(":")[0] for line in said] == ["engine", "folder"]
    assert all("WSL" in line for line in said)
    assert [path.name for path in tmp_path.iterdir()] == ["influence.png"]


def test_without_psutil_no_memory_limit_is_known(monkeypatch):
    monkeypatch.setitem(sys.modules, "psutil", None)
    data = PeerData.load("digits", peers=4)
    assert simulate("ring", data, "logistic", rounds=1).state.round == 1


@pytest.mark.long
def test_a_minimal_installation_works_and_names_what_is_missing(tmp_path):
    libraries = ["ray", "flwr", "opacus", "torchvision"]
    hidden = f"import sys; sys.modules.update(dict.fromkeys({[*libraries, 'grpc']}))"
    more = """
from dfl_unlearn import flower
from dfl_unlearn._core.opacus_import import load_opacus

refused(lambda: flower.run_app)
refused(load_opacus)
refused(lambda: data.with_features("torchvision/resnet18"))
"""
    said = run_script(hidden + IN_MEMORY + more, tmp_path)
    assert len(said) == len(libraries)
    for library, line in zip(libraries, said, strict=True):
        assert re.match(f"{library}: must be installed.*pip install '?{library}", line)


def test_the_minimal_command_lists_the_other_base_dependencies():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    base = {Requirement(line).name for line in project["dependencies"]}
    listed = re.search(
        "^pip install (torch .*)", (ROOT / "docs/install.md").read_text(), re.M
    )
    assert base - set(listed[1].split()) == {
        "ray",
        "grpcio",
        "flwr",
        "opacus",
        "torchvision",
    }


def test_we_accept_the_ray_that_flowers_simulation_requires():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    [ours] = [x for x in map(Requirement, project["dependencies"]) if x.name == "ray"]
    [[needed]] = [
        need.specifier
        for need in map(Requirement, requires("flwr"))
        if need.name == "ray" and need.marker.evaluate({"extra": "simulation"})
    ]
    assert needed.version in ours.specifier


def test_nothing_advises_installing_the_package_by_name():
    files = [
        *ROOT.glob("*.md"),
        *ROOT.glob("docs/**/*.md"),
        *ROOT.glob("dfl_unlearn/**/*.py"),
    ]
    by_name = re.compile(r"dfl.unlearn\[\w+\]")
    assert [path.name for path in files if by_name.search(path.read_text())] == []
