"""``dfl-unlearn report``: regenerate the figures and the HTML report."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from dfl_unlearn._core.validate import safe_repr
from dfl_unlearn.cli.locate_and_run import find_run_folder
from dfl_unlearn.cli.output import common, print_even_if_quiet, print_json
from dfl_unlearn.errors import InvalidArgumentError

if TYPE_CHECKING:
    from dfl_unlearn.experiment.schema import ReportSection
    from dfl_unlearn.simulation.trained_run import TrainedRun


def report(
    run_name: Annotated[
        str,
        typer.Argument(metavar="RUN|SWEEP", help="Name or folder of a run or a sweep."),
    ],
    out: Annotated[
        Path | None,
        typer.Option(
            help="Path of the HTML report (default: report.html in the folder)."
        ),
    ] = None,
    figures: Annotated[
        str,
        typer.Option(
            help="Figure formats: png, svg, pdf, or several, e.g. png,pdf. gif or mp4 "
            "adds an animation of how influence spreads."
        ),
    ] = "png",
) -> None:
    """Regenerate the figures and HTML report of a run or sweep, with all outcomes."""
    from dfl_unlearn.experiment.schema import ReportSection
    from dfl_unlearn.reporting.results.flower_app import APP
    from dfl_unlearn.reporting.results.sweep_cases import PLAN
    from dfl_unlearn.simulation.simulator import load_run

    formats = tuple(part.strip() for part in figures.split(","))
    for kind in formats:
        if kind not in ("png", "svg", "pdf", "gif", "mp4"):
            raise InvalidArgumentError(
                "--figures: must be png, svg, pdf, gif, mp4 or a comma-separated "
                f"list of them, got {safe_repr(kind)}"
            )
    folder = find_run_folder(run_name, apps=True)
    if (folder / APP).is_file():
        _print_path(write_flower_app_report(folder, formats, out))
        return
    if (folder / PLAN).is_file():
        rewrite_sweep_report(folder, formats, out)
        return
    section = ReportSection(figures=formats)  # type: ignore[arg-type]
    page, outcomes = write_run_report(load_run(folder), section, out)
    _print_path(page, outcomes=outcomes)


def write_run_report(
    trained: "TrainedRun", section: "ReportSection", out: Path | None = None
) -> tuple[Path | None, int]:
    """Write a stored run's results; return the report and the number of outcomes."""
    from dfl_unlearn.evaluation.evaluate_outcome import evaluate
    from dfl_unlearn.experiment.run_unlearning import write_results
    from dfl_unlearn.simulation.folder.run_folder import RunFolder
    from dfl_unlearn.unlearning.storage.outcomes import load_outcomes

    assert trained.folder is not None
    folder, outcomes = RunFolder(trained.folder), load_outcomes(trained)
    tables = [evaluate(outcome) for outcome in outcomes]
    return write_results(folder, trained, outcomes, tables, section, out), len(outcomes)


def write_flower_app_report(
    folder: Path, formats: Sequence[str], out: Path | None
) -> Path:
    """Write the figures and HTML report of a Flower app's run; return its path."""
    from dfl_unlearn.reporting.plots import plot
    from dfl_unlearn.reporting.plots.formats import FORMATS
    from dfl_unlearn.reporting.plots.influence_animation import animate
    from dfl_unlearn.reporting.plots.paper.figure import render
    from dfl_unlearn.reporting.plots.resolve_arguments import APP_PLOTS
    from dfl_unlearn.reporting.report import write_report
    from dfl_unlearn.reporting.results.flower_app import AppView
    from dfl_unlearn.simulation.folder.run_folder import RunFolder

    view, place = AppView.open(folder), RunFolder(folder)
    for kind in formats if view.trace.norms.any() else ():
        if kind in FORMATS:
            for name in APP_PLOTS:
                picture = render(plot(view, name), kind)
                place.write_bytes(f"figures/{name}.{kind}", picture, private=False)
        else:
            animate(view, place.path(f"figures/influence.{kind}"))
    return write_report(view, out or place.path("report.html"))


def rewrite_sweep_report(
    folder: Path, formats: Sequence[str], out: Path | None
) -> None:
    """Rewrite a sweep's tables, figures and HTML report, and print its path."""
    from dfl_unlearn.reporting.plots.sweeps import save_sweep_figures
    from dfl_unlearn.reporting.report import write_report
    from dfl_unlearn.reporting.results.sweep_view import SweepView

    if moving := sorted({"gif", "mp4"} & set(formats)):
        raise InvalidArgumentError(
            f"--figures: must be png, svg or pdf for a sweep, got {moving[0]}; for an "
            "animation, give the name of one of its cases"
        )
    view = SweepView.open(folder)
    view.write_tables()
    save_sweep_figures(view, folder / "figures", formats)  # type: ignore[arg-type]
    page = write_report(view, folder / "report.html" if out is None else out)
    _print_path(page, cases=len(view.cases))


def _print_path(page: Path | None, **counts: int) -> None:
    """Print the report's path; with ``--json``, also how much it covers."""
    if common.as_json:
        print_json({"report": str(page), **counts})
    else:
        print_even_if_quiet(str(page))
