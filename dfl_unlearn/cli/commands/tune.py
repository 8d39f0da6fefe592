"""``dfl-unlearn tune``: choose the protocols' hyperparameters for a benchmark."""

import shlex
from typing import Annotated, Any

import typer

from dfl_unlearn._core.validate import one_of, safe_repr
from dfl_unlearn.cli.commands import benchmark as shared
from dfl_unlearn.cli.commands.sweep import resumable
from dfl_unlearn.cli.options import Jobs, RayAddress, RayAllowRemote
from dfl_unlearn.cli.output import (
    common,
    display_path,
    print_error,
    print_even_if_quiet,
    print_info,
    print_json,
)
from dfl_unlearn.errors import InvalidArgumentError, ProtocolCrashError

_FINAL_SEEDS = 3


def tune(
    settings: shared.Settings = None,
    topology: shared.Topologies = None,
    data: shared.Datasets = None,
    model: shared.Models = None,
    request: shared.Requests = None,
    protocols: shared.Protocols = None,
    trials: Annotated[int, typer.Option(help="Trials per protocol.")] = 16,
    max_cost: Annotated[
        str | None,
        typer.Option(
            metavar="LIMITS",
            help="Most gradients, as a fraction of retraining's, e.g. 0.2; or e.g. "
            "gradients=0.5,bytes=0.5,time=0.5.",
        ),
    ] = None,
    space: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PROTOCOL.KEY=VALUES",
            help="Choices or a range for one hyperparameter, e.g. "
            "'fine-tune.rounds={low=5,high=50}'. May be repeated.",
        ),
    ] = None,
    objective: Annotated[str, typer.Option(help="The metric to optimize.")] = "gap",
    direction: Annotated[
        str | None,
        typer.Option(
            metavar="lower|higher|retrained",
            help="The objective's best value; by default, as the metric declares.",
        ),
    ] = None,
    metrics: shared.Metrics = None,
    seeds: shared.Seeds = None,
    rounds: shared.Rounds = None,
    peers: shared.Peers = None,
    name: shared.Name = None,
    jobs: Jobs = None,
    engine: shared.CaseEngine = "processes",
    ray_address: RayAddress = None,
    ray_allow_remote: RayAllowRemote = False,
) -> None:
    """Give every protocol the same number of trials; write the best for a benchmark.

    Example: [bold]dfl-unlearn tune --request class=3 --protocols fine-tune,fed-osd
    --max-cost 0.2[/bold]. Repeat the command to resume it or to add trials. It writes
    all trials to trials.csv, and the setting with the chosen protocols to best.toml.
    """
    from dfl_unlearn._core.files.atomic_write import write_file
    from dfl_unlearn._core.files.config_file import to_toml
    from dfl_unlearn.experiment.sweeps.objects_to_config import protocol_table
    from dfl_unlearn.experiment.sweeps.tune import tune as run_tuning
    from dfl_unlearn.reporting.results.sweep_table_export import frame_to_csv
    from dfl_unlearn.simulation.folder.run_folder import runs_root

    one_of(("processes", "ray"), **{"--engine": engine})
    given = settings, topology, data, model, request, protocols, rounds
    table = shared.experiment_table(*given)
    # A benchmark of the same file has the file's name.
    own = {"name": f"{table['name']}-tune"} if "name" in table else {}
    name = shared.folder_name(name, own, "tune")
    arguments = shared.arguments_of(table, seeds, metrics)
    arguments.pop("influence", None)  # no protocol's settings change it
    arguments |= {"trials": trials, "space": _parse_space(space)}
    arguments["max_cost"] = None if max_cost is None else _parse_budget(str(max_cost))
    arguments |= {"objective": objective, "direction": direction}
    arguments |= {"peers": peers, "engine": engine, "progress": not common.quiet}
    arguments |= {"ray_address": ray_address, "ray_allow_remote": ray_allow_remote}
    folder = runs_root(common.runs) / name
    best = folder / "best.toml"
    try:
        with resumable():
            tuned = run_tuning(**arguments, folder=folder, jobs=jobs)
    except ProtocolCrashError as crash:
        best.unlink(missing_ok=True)  # an earlier choice must not pass for this run's
        for traceback in crash.__notes__:
            print_error(traceback)
        raise
    first = max(tuned.record.seeds) + 1
    final = {key: table[key] for key in table if key not in ("seed", "sweep")} | {
        "name": f"{name[:54]}-benchmark",
        "unlearning": list(map(protocol_table, tuned.best)),
        "sweep": {"seeds": list(range(first, first + _FINAL_SEEDS))},
    }
    write_file(best, to_toml(final).encode())
    frame = tuned.to_frame()
    write_file(folder / "trials.csv", frame_to_csv(frame))
    if common.as_json:
        rows = frame.astype(object).where(frame.notna(), None).to_dict("records")
        report = {"folder": str(folder), "best": final["unlearning"], "trials": rows}
        print_json(report | {"notes": list(tuned.notes)})
        return
    for line in str(tuned).splitlines():
        print_even_if_quiet(line)
    print_info(f"Trials: {display_path(folder / 'trials.csv')}")
    if tuned.best:
        size = "" if peers is None else f" --peers {peers}"
        file = shlex.quote(str(display_path(best)))
        print_info(f"Next: dfl-unlearn benchmark {file}{size}")


def _parse_budget(text: str) -> float | dict[str, float]:
    limits = (part.partition("=") for part in text.split(","))
    try:
        return (
            {k.strip(): float(x) for k, _, x in limits} if "=" in text else float(text)
        )
    except ValueError:
        raise InvalidArgumentError(
            f"--max-cost: must be a number or named limits, got {safe_repr(text)}; "
            "e.g. 0.2 or gradients=0.5,bytes=0.5,time=0.5"
        ) from None


def _parse_space(entries: list[str] | None) -> dict[str, dict[str, Any]]:
    from dfl_unlearn._core.files.config_file import parse_override

    space: dict[str, dict[str, Any]] = {}
    for text in entries or ():
        (protocol, *keys), values = parse_override(text)
        if not keys:
            raise InvalidArgumentError(
                f"--space: must name a protocol and its hyperparameter, got "
                f"{safe_repr(text)}; e.g. 'fine-tune.rounds=[5,10,20]'"
            )
        space.setdefault(protocol, {})[".".join(keys)] = values
    return space
