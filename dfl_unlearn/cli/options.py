"""Options shared by several commands."""

from pathlib import Path
from typing import Annotated, Any

import typer
from typer.main import get_command

Runs = Annotated[
    Path | None,
    typer.Option(
        "--runs",
        metavar="DIR",
        help="Folder that holds run folders (default: DFL_UNLEARN_RUNS, else ./runs).",
    ),
]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON document.")]
Quiet = Annotated[bool, typer.Option("--quiet", help="Print results only.")]
Debug = Annotated[bool, typer.Option("--debug", help="Show tracebacks.")]
Imports = Annotated[
    list[str] | None,
    typer.Option(
        "--import",
        metavar="FILE.py",
        help="Run this file first, to register your own protocols, models or metrics. "
        "May be repeated.",
    ),
]
Large = Annotated[
    bool,
    typer.Option("--allow-large", help="Run even if there may not be enough memory."),
]
Engine = Annotated[
    str | None,
    typer.Option(
        metavar="inline|ray|auto",
        help="Where training runs; does not affect the results (default: inline).",
    ),
]
Workers = Annotated[
    int | None,
    typer.Option(help="Number of Ray workers (default: one per core with auto)."),
]
Jobs = Annotated[
    int | None, typer.Option(help="Cases to run in parallel (default: one per core).")
]
RayAddress = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        help="Address of a running Ray cluster (default: start Ray locally, on "
        "loopback).",
    ),
]
RayAllowRemote = Annotated[
    bool,
    typer.Option(
        "--ray-allow-remote",
        help="Allow other machines to join. They can then run code as your user.",
    ),
]
RunName = Annotated[str, typer.Argument(metavar="RUN", help="Name or folder of a run.")]
Seed = Annotated[
    int | None,
    typer.Option(
        help="Seed of all randomness. Without it, privacy noise is secret, and "
        "everything else follows seed 0."
    ),
]


def common_options() -> list[Any]:
    """Return the parameters that no command needs to read itself."""
    app = typer.Typer(add_completion=False)

    @app.command()
    def declare(
        runs: Runs = None,
        as_json: AsJson = False,
        quiet: Quiet = False,
        debug: Debug = False,
        imports: Imports = None,
    ) -> None: ...

    return get_command(app).params
