"""``--help`` shows the help text of every positional argument."""

import inspect
import re

import pytest
import typer
from typer.models import ArgumentInfo

from dfl_unlearn import cli

COMMANDS = typer.main.get_command(cli.app).commands
ARGUMENTS = [
    pytest.param(name, info.help, id=f"{name}-{argument}")
    for name, command in COMMANDS.items()
    for argument, hint in inspect.get_annotations(command.callback).items()
    for info in getattr(hint, "__metadata__", ())
    if isinstance(info, ArgumentInfo)
]


def letters(text):
    """Drop colours, frames and white space, which depend on the terminal."""
    return re.sub(r"\x1b\[[0-9;]*m|[\s│|]", "", text)


def test_every_positional_argument_is_checked():
    params = [param for command in COMMANDS.values() for param in command.params]
    assert len(ARGUMENTS) == sum(p.param_type_name == "argument" for p in params) > 0


@pytest.mark.parametrize(("command", "text"), ARGUMENTS)
def test_help_shows_the_text_of_a_positional_argument(command, text, capsys):
    with pytest.raises(SystemExit) as end:
        cli.main([command, "--help"])
    assert end.value.code == 0
    assert text
    assert letters(text) in letters(capsys.readouterr().out)
