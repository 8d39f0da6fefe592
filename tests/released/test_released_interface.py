"""The names, parameters and options that the last release's pages use still exist.

They are listed in ``interface.txt``. Take one out only with a step in the changelog.
"""

import inspect
from pathlib import Path
from pkgutil import resolve_name

import pytest
from typer.main import get_command

from dfl_unlearn.cli import app

pytestmark = pytest.mark.long


def released(kind):
    lines = (Path(__file__).parent / "interface.txt").read_text().splitlines()
    rows = [line.split()[1:] for line in lines if line.startswith(f"{kind} ")]
    assert rows
    return [(name, set(rest)) for name, *rest in rows]


def test_every_name_takes_its_parameters():
    for path, parameters in released("name"):
        value = resolve_name(path)
        if parameters:
            assert parameters <= set(inspect.signature(value).parameters), path


def test_every_command_takes_its_options():
    commands = get_command(app).commands
    for name, options in released("command"):
        found = {o for p in commands[name].params for o in p.opts + p.secondary_opts}
        assert options <= found, name
