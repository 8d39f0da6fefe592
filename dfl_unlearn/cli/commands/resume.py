"""``dfl-unlearn resume``: resume a run or a sweep."""

from dataclasses import replace
from shlex import quote
from typing import Annotated

import typer

from dfl_unlearn._core.validate import strip_control_chars
from dfl_unlearn.cli.commands.report import write_run_report
from dfl_unlearn.cli.commands.sweep import print_sweep, run_and_print_sweep
from dfl_unlearn.cli.locate_and_run import (
    ExecutionOptions,
    find_run_folder,
    run_and_print,
    with_execution_options,
)
from dfl_unlearn.cli.options import (
    Engine,
    Large,
    RayAddress,
    RayAllowRemote,
    RunName,
    Workers,
)
from dfl_unlearn.cli.output import (
    common,
    print_info,
    print_json,
    print_paragraph,
    print_results_path,
)
from dfl_unlearn.errors import InvalidArgumentError


def resume(
    run_name: RunName,
    rounds: Annotated[
        int | None,
        typer.Option(
            help="Total number of rounds; at least the number originally planned."
        ),
    ] = None,
    replay: Annotated[
        bool,
        typer.Option(
            "--replay",
            help="If the state after the committed requests is lost, replay them. The "
            "result must match the stored one, or nothing is changed.",
        ),
    ] = False,
    drop_line: Annotated[
        int | None,
        typer.Option(
            "--drop-line",
            metavar="N",
            help="First remove this damaged line from results.jsonl; a copy of it is "
            "saved.",
        ),
    ] = None,
    engine: Engine = None,
    workers: Workers = None,
    ray_address: RayAddress = None,
    ray_allow_remote: RayAllowRemote = False,
    allow_large: Large = False,
) -> None:
    """Resume an interrupted run or sweep, or train a finished run for more rounds.

    For an experiment, this also completes its requests, metrics and HTML report. The
    result has the same digest as an uninterrupted run. Examples: [bold]dfl-unlearn
    resume demo[/bold], [bold]dfl-unlearn resume ring --rounds 400 --engine ray[/bold].
    A sweep runs its missing and failed cases, --workers of them in parallel.
    """
    from dfl_unlearn.engine.config import ExecutionConfig
    from dfl_unlearn.reporting.terminal import training_result_lines
    from dfl_unlearn.simulation.folder.run_folder import RunFolder
    from dfl_unlearn.simulation.simulator import resume as resume_run

    folder = find_run_folder(run_name)
    if (folder / "sweep.json").is_file():
        from dfl_unlearn.experiment.sweeps.closed_study import finished_cases, is_closed
        from dfl_unlearn.experiment.sweeps.plan_file import stored_sweep

        for_runs = {
            "--rounds": rounds,
            "--drop-line": drop_line,
            "--replay": replay or None,
        }
        for name, value in for_runs.items():
            if value is not None:
                raise InvalidArgumentError(
                    f"{name}: must be left out for a sweep, got {value}; give the "
                    "folder of one of its cases instead"
                )
        if is_closed(folder):
            finished_cases(folder, retry_failed=True)
            print_sweep(folder, run_name, 0.0, retry_failed=True)
            return
        sweep = stored_sweep(folder)
        base = sweep.tables | {"execution": {"allow_large": allow_large}}
        run_and_print_sweep(
            replace(sweep, base=base),
            folder=folder,
            jobs=1 if engine == "inline" else workers,
            retry_failed=True,
            engine="ray" if engine == "ray" else "processes",
            ray_address=ray_address,
            ray_allow_remote=ray_allow_remote,
        )
        return
    if drop_line is not None:
        kept = RunFolder(folder).drop_line(drop_line)
        print_info(f"line {drop_line} was removed; its content is saved in {kept.name}")
    options = ExecutionOptions(
        engine, workers, ray_address, ray_allow_remote, allow_large
    )
    execution = options.applied_to(ExecutionConfig(progress=not common.quiet))
    is_experiment = RunFolder(folder).path("config.json").is_file()
    if rounds is None and not replay and is_experiment:
        from dfl_unlearn.experiment import resume_experiment, unfinished_experiment

        experiment = unfinished_experiment(folder)
        if experiment is not None:
            run_and_print(
                with_execution_options(experiment, options),
                page=True,
                how=lambda one, **more: resume_experiment(
                    folder, execution=one.execution, **more
                ),
            )
            return
    if replay:
        from dfl_unlearn.unlearning.storage.state_recovery import (
            resume_and_replay_requests,
        )

        trained = resume_and_replay_requests(folder, rounds=rounds, execution=execution)
    else:
        from dfl_unlearn.experiment import observers_of

        trained = resume_run(
            folder,
            rounds=rounds,
            execution=execution,
            callbacks=observers_of(folder),
        )
    page = None
    lacks_report = rounds is not None or not (folder / "report.html").is_file()
    # After a request, the report may be missing because its owner has erased it.
    if is_experiment and lacks_report and not trained.requests:
        from dfl_unlearn.experiment.config_files import stored_experiment

        section = stored_experiment(RunFolder(folder)).report
        if section.figures or section.html:
            page, _ = write_run_report(trained, section)
    if common.as_json:
        print_json(
            {
                "folder": str(trained.folder),
                "round": trained.state.round,
                "digest": trained.digest,
            }
        )
        return
    if trained.history is not None:
        print_paragraph(training_result_lines(trained))
    print_info("")
    print_info(f"Result checksum (digest): {trained.digest}")
    first = int(trained.data.retained.nonzero()[0][0])
    peer = quote(trained.topology.roster.label(first))
    print_info(
        f"Next: dfl-unlearn unlearn {strip_control_chars(run_name)} --peer {peer} "
        "--fraction 0.1"
    )
    print_results_path(folder, page=page is not None)
