"""Helpers shared by commands: locating a run and running an experiment."""

import json
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Any, NamedTuple

from dfl_unlearn._core.validate import safe_repr, strip_control_chars
from dfl_unlearn.cli.output import (
    common,
    display_path,
    outcome_json,
    print_error,
    print_even_if_quiet,
    print_forgotten,
    print_info,
    print_json,
    print_paragraph,
    print_prose,
    print_results_path,
    warn_if_quiet_and_nothing_forgotten,
)
from dfl_unlearn.errors import InputFileError

if TYPE_CHECKING:
    from dfl_unlearn.engine.config import ExecutionConfig
    from dfl_unlearn.evaluation.tables.metric_table import ResultsTable
    from dfl_unlearn.experiment import Experiment
    from dfl_unlearn.experiment.run_unlearning import Refusal
    from dfl_unlearn.simulation.trained_run import TrainedRun
    from dfl_unlearn.unlearning.contracts import Outcome

    Summary = Callable[[Sequence[Outcome], Sequence[ResultsTable]], list[str]]


class ExecutionOptions(NamedTuple):
    """The options that override an ``ExecutionConfig``; None keeps its value.

    Only the command line, never a file, can allow remotes.
    """

    engine: str | None = None
    workers: int | None = None
    ray_address: str | None = None
    ray_allow_remote: bool = False
    allow_large: bool = False

    def applied_to(self, execution: "ExecutionConfig") -> "ExecutionConfig":
        """Return the execution settings with these options."""
        given = {name: x for name, x in self._asdict().items() if x is not None}
        given["allow_large"] = self.allow_large or execution.allow_large
        return replace(execution, **given)


def with_execution_options(
    experiment: "Experiment", options: ExecutionOptions
) -> "Experiment":
    """Return the experiment with the command-line execution options applied."""
    return replace(experiment, execution=options.applied_to(experiment.execution))


def run_and_print(
    experiment: "Experiment",
    *,
    page: bool,
    how: Callable[..., Any] | None = None,
    summary: "Summary | None" = None,
) -> None:
    """Run an experiment and print its results; exit with 4 if a request is rejected.

    ``summary`` replaces the list of stages and the results, except with ``--quiet``.
    """
    from dfl_unlearn.experiment import run_experiment

    if not page:
        section = replace(experiment.report, figures=(), html=False)
        experiment = replace(experiment, report=section)
    execution = replace(experiment.execution, progress=not common.quiet)
    experiment = replace(experiment, execution=execution)
    tell: Callable[[str], None] | None = None
    if not common.quiet and summary is None:
        tell = lambda line: print_error(f"... {strip_control_chars(line)}")  # noqa: E731
    refusals: list[Refusal] = []
    if how is None:
        how = lambda one, **more: run_experiment(one, common.runs, **more)  # noqa: E731
    trained, outcomes, tables = how(experiment, tell=tell, refusals=refusals)
    assert trained.folder is not None
    if experiment.stream is not None:
        _print_stream(trained.folder, trained.digest)
        return
    if common.as_json:
        print_json(
            {
                "folder": str(trained.folder),
                "digest": trained.digest,
                "outcomes": [
                    outcome_json(o, t) for o, t in zip(outcomes, tables, strict=True)
                ],
                "refused": [
                    {
                        "request": r.request_id,
                        "protocol": r.protocol,
                        "error": type(r.error).__name__,
                        "message": str(r.error),
                    }
                    for r in refusals
                ],
            }
        )
        exit_if_rejected(refusals)
        return
    if summary is None or common.quiet:
        _print_results(trained, outcomes, tables)
        if any(request.ids or request.items for request in experiment.forget):
            for outcome in {each.request: each for each in outcomes}.values():
                print_info("")
                print_forgotten(outcome)
        _print_next_steps(trained, outcomes)
    else:
        print_paragraph(summary(outcomes, tables))
        print_info(f"\nNext: {_unlearn_command(trained)[0]}")
    print_results_path(trained.folder, page=experiment.report.html)
    exit_if_rejected(refusals)


def _print_stream(folder: Path, digest: str) -> None:
    """Print the table of a stream, in which a refusal is a result like any other."""
    from dfl_unlearn.experiment.stream_comparison import StreamComparison

    result = StreamComparison.of(folder)
    if common.as_json:
        steps = json.loads(result.to_frame(steps=True).to_json(orient="records"))
        table = json.loads(result.to_frame().to_json(orient="records"))
        found = {"folder": str(folder), "digest": digest}
        print_json(found | {"protocols": table, "steps": steps})
        return
    print_even_if_quiet(result.to_text())
    print_results_path(folder, page=False)


def _print_results(
    run: "TrainedRun", outcomes: "Sequence[Outcome]", tables: "Sequence[ResultsTable]"
) -> None:
    """Print training, influence and certificates, then the tables, to stay visible."""
    from dfl_unlearn.evaluation.refutation import TWIN_METRICS
    from dfl_unlearn.evaluation.twin.controls import ALIGNED_INFLUENCE
    from dfl_unlearn.reporting.results.protocol_comparison import comparison_tables
    from dfl_unlearn.reporting.results.run_view import ResultsView
    from dfl_unlearn.reporting.terminal import (
        certificate_lines,
        influence_table_lines,
        table_lines,
        training_result_lines,
    )

    print_paragraph(
        [*training_result_lines(run), f"Result checksum (digest): {run.digest}"]
    )
    if not outcomes:
        return
    for line in influence_table_lines(run, outcomes[0].request.requester):
        print_prose(line)
    print_info("")
    for line in certificate_lines(outcomes):
        print_even_if_quiet(line)
    names = *TWIN_METRICS, ALIGNED_INFLUENCE
    measured = tuple(name for name in names if tables[0].filter(metric=name))
    view = replace(ResultsView.of(outcomes, tables), shown_metrics=measured)
    for side in comparison_tables(view):
        print_paragraph(table_lines(side))
    for outcome, table in zip(outcomes, tables, strict=True):
        warn_if_quiet_and_nothing_forgotten(outcome, table)


def _run_argument(run: "TrainedRun") -> str:
    """Return the argument by which a command finds a stored run."""
    assert run.folder is not None
    # A bare name is looked up in the default runs folder only.
    return quote(display_path(run.folder) if common.runs else run.folder.name)


def _unlearn_command(run: "TrainedRun") -> tuple[str, str]:
    """Return a command that unlearns a peer of a stored run, and that peer."""
    peer = run.topology.roster.label(int(run.data.retained.nonzero()[0][:6][-1]))
    return f"dfl-unlearn unlearn {_run_argument(run)} --peer {quote(peer)} --all", peer


def _print_next_steps(run: "TrainedRun", outcomes: "Sequence[Outcome]") -> None:
    """Print suggestions for the next command."""
    assert run.folder is not None
    folder, name = display_path(run.folder), _run_argument(run)
    command, peer = _unlearn_command(run)
    print_info(f"\nNext: {command}  # unlearn all data of peer {peer}")
    claims = (outcome.certificate for outcome in outcomes)
    noised = any(claim is not None and claim.noise_std > 0 for claim in claims)
    if not run.config.faults.models and (noised or not outcomes):
        print_info(
            f"      dfl-unlearn audit {name} --replicas 100  # test the guarantees on "
            "100 runs; takes minutes"
        )
    config = quote(f"{folder}/config.toml")
    print_info(
        f"      dfl-unlearn run {config} topology.use=complete  # another topology"
    )


def build_protocol_or_method(
    kind: Any, fields: Sequence[str] | None, name: str, default: Any = None
) -> Any:
    """Build a protocol or method from ``field=value`` changes to its defaults."""
    from dfl_unlearn._core.dataclass_parsing import parse_dataclass_strict
    from dfl_unlearn._core.files.config_file import parse_override
    from dfl_unlearn.experiment import override
    from dfl_unlearn.unlearning.protocol_json import REGISTRIES

    given: dict[str, Any] = {}
    for text in fields or ():
        override(given, *parse_override(text))
    return parse_dataclass_strict(
        kind, given, name, registries=REGISTRIES, default=default
    )


def exit_if_rejected(refusals: "Sequence[Refusal]") -> None:
    """Print the rejected requests, if any, and exit with the first one's code."""
    for refused in refusals:
        print_error(f"rejected: {refused}")
    if refusals:
        sys.exit(getattr(refusals[0].error, "exit_code", 1))


def find_run_folder(name: str, *, apps: bool = False) -> Path:
    """Resolve a run's name or path; ``apps`` also accepts a Flower app's folder."""
    from dfl_unlearn._core.files.atomic_write import cause
    from dfl_unlearn.simulation.folder.run_folder import runs_root

    inside = runs_root(common.runs) / name
    try:
        folder = inside if inside.is_dir() or not Path(name).is_dir() else Path(name)
        refused = not apps and (folder / "app.json").is_file()
    except OSError as error:
        raise InputFileError(
            f"{safe_repr(name)}: must be a run's name or folder, got {cause(error)}; "
            "see the runs folder for names"
        ) from error
    if refused:
        raise InputFileError(
            f"{safe_repr(name)}: must be a simulator run, got a Flower app's run, "
            "which only 'report' opens; to forget a peer there, run 'dfl-unlearn "
            "flower APP --forget-peer PEER'"
        )
    return folder
