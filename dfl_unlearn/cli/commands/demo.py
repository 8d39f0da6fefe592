"""``dfl-unlearn demo``: a first experiment that needs no configuration file."""

from functools import cache, partial
from typing import Annotated

import typer

from dfl_unlearn._core.second_process import computed_ahead
from dfl_unlearn.cli.demo_examples import for_report, run_examples
from dfl_unlearn.cli.demo_story import INTRODUCTION, paragraph, story_lines
from dfl_unlearn.cli.locate_and_run import (
    ExecutionOptions,
    run_and_print,
    with_execution_options,
)
from dfl_unlearn.cli.options import Engine, Large, RayAddress, RayAllowRemote, Workers
from dfl_unlearn.cli.output import common, print_info


def demo(
    name: Annotated[str, typer.Option(help="Name of the run folder.")] = "demo",
    engine: Engine = None,
    workers: Workers = None,
    allow_large: Large = False,
    ray_address: RayAddress = None,
    ray_allow_remote: RayAllowRemote = False,
) -> None:
    """Plant a backdoor at one of 8 peers, then unlearn that peer's data.

    Compares four protocols on a model trained by gossip, then shows exact unlearning in
    one step on a least-squares model. Needs no file or download and takes a few
    seconds. Writes all figures and [bold]report.html[/bold] to [bold]runs/demo[/bold].
    """
    from dfl_unlearn.experiment import DEMO, read_experiment, run_experiment

    experiment = read_experiment({**DEMO, "name": name})
    options = ExecutionOptions(
        engine, workers, ray_address, ray_allow_remote, allow_large
    )
    experiment = with_execution_options(experiment, options)
    if not common.as_json:
        print_info("\n".join(paragraph(INTRODUCTION)))
    with computed_ahead(run_examples) as ahead:
        examples = cache(lambda: ahead() or run_examples())
        run_and_print(
            experiment,
            page=True,
            how=partial(run_experiment, runs=common.runs, also=for_report(examples)),
            summary=lambda outcomes, tables: story_lines(
                outcomes, tables, examples().terminal_lines
            ),
        )
