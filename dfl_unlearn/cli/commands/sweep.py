"""``dfl-unlearn sweep``: list or run the cases of a parameter sweep."""

import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from dfl_unlearn._core.graceful_shutdown import StoppedError
from dfl_unlearn._core.validate import one_of, safe_repr, strip_control_chars
from dfl_unlearn.cli.options import Jobs, Large, RayAddress, RayAllowRemote
from dfl_unlearn.cli.output import (
    common,
    display_path,
    print_error,
    print_even_if_quiet,
    print_info,
    print_json,
    print_prose,
    print_results_path,
)
from dfl_unlearn.errors import InvalidArgumentError, ResourceError

if TYPE_CHECKING:
    from dfl_unlearn.experiment.sweeps import Sweep
    from dfl_unlearn.reporting.results.sweep_view import SweepView


def sweep(
    file: Annotated[
        Path,
        typer.Argument(
            metavar="FILE",
            help="Experiment file, TOML or JSON, optionally with a sweep table.",
        ),
    ],
    overrides: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[key=a,b,c]...",
            help="Settings to vary, e.g. topology.use=ring,torus. A single value "
            "applies to all cases.",
        ),
    ] = None,
    name: Annotated[
        str | None,
        typer.Option(help="Name of the sweep and its folder (default: from the file)."),
    ] = None,
    jobs: Jobs = None,
    seeds: Annotated[
        str | None,
        typer.Option(help="Seeds to run each case with, e.g. 0,1,2 (default: 0)."),
    ] = None,
    retry_failed: Annotated[
        bool, typer.Option("--retry-failed", help="Run failed cases again.")
    ] = False,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run", help="Validate and list the cases without running them."
        ),
    ] = False,
    engine: Annotated[
        str,
        typer.Option(
            metavar="processes|ray", help="Backend that runs cases in parallel."
        ),
    ] = "processes",
    no_share: Annotated[
        bool,
        typer.Option(
            "--no-share",
            help="Train every case separately, even if their training is identical.",
        ),
    ] = False,
    ray_address: RayAddress = None,
    ray_allow_remote: RayAllowRemote = False,
    allow_large: Large = False,
) -> None:
    """Run an experiment for many settings and seeds in parallel, into one table.

    Example: [bold]dfl-unlearn sweep ring.toml unlearning.0.epsilon=0.5,1,2 --seeds
    0,1,2[/bold]. Repeat the command to resume the sweep or to add values or seeds. A
    failed case does not stop the others; the command then exits with the code of the
    first failure. A protocol that rejects a request has no rows in the table.
    """
    found = build_sweep(
        file, overrides or (), name=name, seeds=seeds, allow_large=allow_large
    )
    if dry_run:
        list_cases(found)
        return
    run_and_print_sweep(
        found,
        jobs=jobs,
        retry_failed=retry_failed,
        engine=engine,
        share=not no_share,
        ray_address=ray_address,
        ray_allow_remote=ray_allow_remote,
    )


def build_sweep(
    file: Path,
    overrides: Sequence[str],
    *,
    name: str | None,
    seeds: str | None,
    allow_large: bool,
) -> "Sweep":
    """Load a sweep from a file; options that are not None override the file."""
    from dfl_unlearn.experiment.sweeps import load_sweep

    numbers = None if seeds is None else parse_seeds(seeds)
    sweep = load_sweep(file, overrides, name=name, seeds=numbers)
    assert isinstance(sweep.base, Mapping)
    execution = sweep.base.get("execution", {})
    if isinstance(execution, Mapping):
        # A file must never authorize sending code to other machines.
        execution = {**execution, "ray_allow_remote": False}
        if allow_large:
            execution["allow_large"] = True
    return replace(sweep, base={**sweep.base, "execution": execution})


def parse_seeds(text: str) -> list[int]:
    """Parse the value of ``--seeds``."""
    try:
        return [int(part) for part in text.split(",")]
    except ValueError:
        raise InvalidArgumentError(
            f"--seeds: must be comma-separated integers, got {safe_repr(text)}; e.g. "
            "--seeds 0,1,2"
        ) from None


@contextmanager
def resumable() -> Iterator[None]:
    """Say how to resume if a signal stops the block."""
    try:
        yield
    except StoppedError as stop:
        message = f"{stop}; completed cases are saved, repeat the command to resume"
        raise StoppedError(stop.signum, message) from None


def list_cases(sweep: "Sweep") -> None:
    """Print every case of a sweep; nothing is written."""
    cases = sweep.cases()
    if common.as_json:
        listed = [{"case": c.name, "point": c.point, "seed": c.seed} for c in cases]
        print_json({"name": sweep.name, "cases": listed})
        return
    for case in cases:
        print_even_if_quiet(f"{case.name}  {case}")
    print_info(f"{len(cases)} cases")


def run_and_print_sweep(
    sweep: "Sweep",
    *,
    jobs: int | None,
    retry_failed: bool,
    engine: str,
    share: bool = True,
    ray_address: str | None = None,
    ray_allow_remote: bool = False,
    folder: Path | None = None,
) -> None:
    """Run a sweep in its folder and print the result.

    ``jobs`` defaults to one per core.
    """
    from dfl_unlearn.experiment.sweeps import run_sweep
    from dfl_unlearn.simulation.folder.run_folder import runs_root

    one_of(("processes", "ray"), **{"--engine": engine})
    how: Literal["processes", "ray"] = "ray" if engine == "ray" else "processes"
    name = sweep.name if folder is None else display_path(folder)
    folder = folder or runs_root(common.runs) / sweep.name
    began = time.monotonic()
    with resumable():
        run_sweep(
            sweep,
            folder,
            jobs,
            retry_failed=retry_failed,
            progress=not common.quiet,
            engine=how,
            share=share,
            ray_address=ray_address,
            ray_allow_remote=ray_allow_remote,
        )
    print_sweep(folder, name, time.monotonic() - began, retry_failed=retry_failed)


def print_sweep(folder: Path, name: str, seconds: float, *, retry_failed: bool) -> None:
    """Print the state of a sweep's folder; exit with an error unless it is complete."""
    from dfl_unlearn.experiment.sweeps import failed_cases
    from dfl_unlearn.reporting.results.benchmark_table import BenchmarkTable
    from dfl_unlearn.reporting.results.sweep_view import SweepView
    from dfl_unlearn.unlearning.summary.printed_names import with_method_names

    view = SweepView.open(folder)
    failures = failed_cases(folder)
    failed = [failures[c.name] for c in view.cases if c.name in failures]
    if common.as_json:
        print_json(_sweep_json(folder, view, [asdict(f) for f in failed]))
    else:
        done = sum(case.status == "done" for case in view.cases)
        print_info(
            f"{done} of {len(view.cases)} cases are complete, {len(failed)} failed "
            f"({seconds:.1f} s)"
        )
        for note in BenchmarkTable.of(view).notes:
            print_prose(f"Note: {with_method_names(note)}")
        print_info(f"Tables: {display_path(folder / 'table.csv')}, table.parquet")
        print_info(f"Next: dfl-unlearn report {strip_control_chars(name)}")
        print_results_path(folder, page=(folder / "report.html").is_file())
    for traceback in dict.fromkeys(f.traceback for f in failed if f.traceback):
        print_error(traceback.rstrip())
    for failure in failed:
        print_error(f"failed: {failure}")
    if failed:
        if not retry_failed:
            print_error("try again with: --retry-failed")
        sys.exit(failed[0].exit_code)
    if missing := sum(case.status != "done" for case in view.cases):
        print_error(f"{missing} cases are missing; repeat the command to run them")
        sys.exit(ResourceError.exit_code)


def _sweep_json(
    folder: Path, view: "SweepView", failed: list[dict[str, Any]]
) -> dict[str, Any]:
    return {
        "folder": str(folder),
        "name": view.name,
        "axes": list(view.axes),
        "seeds": list(view.seeds),
        "cases": [
            {
                "case": case.name,
                "point": case.point,
                "seed": case.seed,
                "status": case.status,
                "digest": case.digest,
                "seconds": case.seconds,
                "notes": list(case.notes),
            }
            for case in view.cases
        ],
        "failed": failed,
    }
