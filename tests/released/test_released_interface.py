"""Modules, names, parameters and command options of released versions still exist.

``interface.txt`` lists the modules of all releases, and the names that their
documentation offers.
"""

import inspect
from importlib import import_module
from pathlib import Path

import pytest
from typer.main import get_command

from dfl_unlearn.cli import app

pytestmark = pytest.mark.long


def released(kind):
    lines = (Path(__file__).parent / "interface.txt").read_text().splitlines()
    rows = [line.split()[1:] for line in lines if line.startswith(f"{kind} ")]
    assert rows
    return [(name, set(rest)) for name, *rest in rows]


def test_every_module_imports():
    for module, _ in released("module"):
        if (
            module != "dfl_unlearn.experiment.sweeps.worker_preload"
        ):  # prepares a worker process
            import_module(module)


def test_every_name_takes_its_parameters():
    for path, parameters in released("name"):
        module, name = path.split(":")
        value = getattr(import_module(module), name)
        if parameters:
            assert parameters <= set(inspect.signature(value).parameters), path


def test_every_command_takes_its_options():
    commands = get_command(app).commands
    for name, options in released("command"):
        found = {o for p in commands[name].params for o in p.opts + p.secondary_opts}
        assert options <= found, name
