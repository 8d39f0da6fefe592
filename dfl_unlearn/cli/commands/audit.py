"""``dfl-unlearn audit``: try to refute certificates."""

import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from dfl_unlearn.cli.locate_and_run import (
    ExecutionOptions,
    find_run_folder,
    with_execution_options,
)
from dfl_unlearn.cli.options import Large
from dfl_unlearn.cli.output import (
    common,
    print_error,
    print_even_if_quiet,
    print_json,
    print_results_path,
)

if TYPE_CHECKING:
    from dfl_unlearn.unlearning.contracts import Outcome


def audit(
    source: Annotated[
        str,
        typer.Argument(
            metavar="RUN|FILE.toml",
            help="A run with outcomes, or an experiment file to run first.",
        ),
    ],
    replicas: Annotated[
        int,
        typer.Option(
            help="Number of trainings with the forget set, and as many without it."
        ),
    ] = 2000,
    gamma: Annotated[
        float,
        typer.Option(
            help="Probability that a lower bound exceeds the true epsilon or mu."
        ),
    ] = 1e-3,
    request: Annotated[
        str | None, typer.Option(metavar="ID", help="Audit only this request, e.g. r0.")
    ] = None,
    allow_large: Large = False,
) -> None:
    """Test certificates empirically with a privacy audit.

    Trains many replicas with and without the forget set, unlearns, and tries to
    distinguish the two groups. Tests the Gaussian-DP parameter mu if the certificate
    has one, and epsilon otherwise. Writes [bold]audit.json[/bold] next to each outcome.
    Exits with code 3 if a certificate is refuted. Reports when an audit is too small to
    refute anything.
    """
    from dfl_unlearn.evaluation.audits.run_folder_audit import auditable_outcomes
    from dfl_unlearn.experiment import load_experiment, run_experiment
    from dfl_unlearn.simulation.simulator import load_run

    if Path(source).suffix in (".toml", ".json"):
        experiment = load_experiment(source, [])
        options = ExecutionOptions(allow_large=allow_large)
        experiment = with_execution_options(experiment, options)
        trained, *_ = run_experiment(experiment, common.runs)
    else:
        trained = load_run(find_run_folder(source))
    assert trained.folder is not None
    outcomes = auditable_outcomes(load_run(trained.folder), request)
    found = run_audits(outcomes, replicas=replicas, gamma=gamma)
    if common.as_json:
        print_json({"folder": str(trained.folder), "audits": found})
    else:
        print_results_path(trained.folder / "outcomes")
    if any(audit["verdict"] == "refuted" for audit in found):
        sys.exit(3)


def run_audits(
    outcomes: "Sequence[Outcome]", *, replicas: int, gamma: float
) -> list[dict[str, Any]]:
    """Audit each outcome, print the results, and return one record per audit."""
    from dfl_unlearn.errors import UnsupportedRequestError
    from dfl_unlearn.evaluation.audits.run_folder_audit import audit_outcome

    found: list[dict[str, Any]] = []
    skipped: list[UnsupportedRequestError] = []
    for outcome in outcomes:
        name = outcome.label
        try:
            result = audit_outcome(outcome, replicas=replicas, gamma=gamma)
        except UnsupportedRequestError as error:
            skipped.append(error)
            print_error(f"{name} is not audited: {error}")
            continue
        found.append({"use": name, **json.loads(result.to_json())})
        if not common.as_json:
            print_even_if_quiet(f"{name}:\n{result}\n")
    if skipped and not found:
        raise skipped[0]
    return found
