"""``dfl-unlearn demo``: the first run, without a file."""

from typing import Annotated

import typer

from dfl_unlearn.cli.options import (
    AsJson,
    Debug,
    Engine,
    Large,
    Quiet,
    RayAddress,
    RayAllowRemote,
    Runs,
    Workers,
    set_common,
)
from dfl_unlearn.cli.output import say
from dfl_unlearn.cli.work import Remote, conduct, executed


def demo(
    name: Annotated[str, typer.Option(help="Name of the run folder.")] = "demo",
    engine: Engine = None,
    workers: Workers = None,
    allow_large: Large = False,
    ray_address: RayAddress = None,
    ray_allow_remote: RayAllowRemote = False,
    runs: Runs = None,
    as_json: AsJson = False,
    quiet: Quiet = False,
    debug: Debug = False,
) -> None:
    """Plant a trigger at one of 8 peers, forget that peer by four protocols, compare.

    Needs no file and no download and takes a few seconds. Writes [bold]runs/demo[/bold]
    with all figures and [bold]report.html[/bold].
    """
    set_common(runs, as_json, quiet, debug)
    from dfl_unlearn.experiment import DEMO, read_experiment

    experiment = read_experiment({**DEMO, "name": name})
    remote = Remote(ray_address, ray_allow_remote)
    experiment = executed(experiment, engine, workers, remote, allow_large=allow_large)
    if not as_json:
        say("Peer 3 plants a trigger: digits with a white corner shall be read as 0.")
    conduct(experiment, page=True)
