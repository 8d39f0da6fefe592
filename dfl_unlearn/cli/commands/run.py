"""``dfl-unlearn run``: run the experiment in a configuration file."""

from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from dfl_unlearn.cli.locate_and_run import (
    ExecutionOptions,
    run_and_print,
    with_execution_options,
)
from dfl_unlearn.cli.options import Engine, Large, RayAddress, RayAllowRemote, Workers
from dfl_unlearn.cli.output import common, print_even_if_quiet, print_json


def run(
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="Experiment file, TOML or JSON.")
    ],
    overrides: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[key=value]...",
            help="Overrides, e.g. training.rounds=50 unlearning.0.epsilon=0.5",
        ),
    ] = None,
    name: Annotated[
        str | None,
        typer.Option(help="Name of the run folder (default: from the file)."),
    ] = None,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run", help="Validate and print the resolved TOML without running it."
        ),
    ] = False,
    no_report: Annotated[
        bool, typer.Option("--no-report", help="Skip the figures and the HTML report.")
    ] = False,
    engine: Engine = None,
    workers: Workers = None,
    ray_address: RayAddress = None,
    ray_allow_remote: RayAllowRemote = False,
    allow_large: Large = False,
) -> None:
    """Train and unlearn as specified in an experiment file.

    Example: [bold]dfl-unlearn run ring.toml topology.use=torus topology.n=16[/bold].
    Every run folder contains a [bold]config.toml[/bold] that this command accepts.

    From a CSV file: save this line as study.toml, with your names, and run that file.

    data = {use = "table", file = "rows.csv", label = "ill", peer = "site"}
    """
    from dfl_unlearn._core.files.config_file import to_toml
    from dfl_unlearn.experiment import (
        build_parts,
        check_requests,
        load_experiment,
        to_config,
    )

    experiment = load_experiment(file, overrides or ())
    if name is not None:
        experiment = replace(experiment, name=name)
    options = ExecutionOptions(
        engine, workers, ray_address, ray_allow_remote, allow_large
    )
    experiment = with_execution_options(experiment, options)
    if dry_run:
        parts = build_parts(experiment)
        check_requests(experiment, *parts)
        config = to_config(experiment)
        if common.as_json:
            print_json(config)
        else:
            print_even_if_quiet(to_toml(config).rstrip())
        return
    run_and_print(experiment, page=not no_report)
