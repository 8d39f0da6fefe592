"""``dfl-unlearn erase``: remove the traces of committed forget sets from a folder."""

import sys
from typing import Annotated

import typer

from dfl_unlearn.cli.locate_and_run import find_run_folder
from dfl_unlearn.cli.options import RunName
from dfl_unlearn.cli.output import print_even_if_quiet, print_info
from dfl_unlearn.errors import RefusedError


def erase(
    run_name: RunName,
    yes: Annotated[bool, typer.Option("--yes", help="Erase without asking.")] = False,
) -> None:
    """Erase the files of a run that depend on its committed forget sets.

    Lists them and asks first. This cannot be undone. The run can still be opened,
    trained and given further requests. Example: [bold]dfl-unlearn erase demo[/bold].
    """
    from dfl_unlearn.simulation.simulator import load_run

    run = load_run(find_run_folder(run_name))
    plan = run.erase(dry_run=True)
    for line in str(plan).splitlines():
        (print_info if yes else print_even_if_quiet)(line)
    if not plan.rewritten:
        return
    if not yes:
        sys.stdout.write("Erase them? This cannot be undone. [y/N] ")
        sys.stdout.flush()
        answer = sys.stdin.readline().strip() if sys.stdin else ""
        if answer.lower() not in ("y", "yes"):
            raise RefusedError(
                f"erase: needs the answer 'y', got {answer[:20]!r}; nothing was "
                "erased; answer 'y', or pass --yes"
            )
    for line in ["", *run.erase().receipt.splitlines()]:
        print_info(line)
