"""What follows training in an experiment: forget, compare, write down, draw.

Everything may be done twice: attempts that lie in the run folder are read instead of
repeated, one that was interrupted goes on, rows that are written are not written again.
So an experiment that was killed anywhere is continued by doing it again.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dfl_unlearn._files.damage import understood
from dfl_unlearn._files.files import together
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.callbacks import showing_progress
from dfl_unlearn.engine.config import ExecutionConfig
from dfl_unlearn.engine.folder.stored_influence import keep_influence
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.engine.sharing.index import TrainingIndex
from dfl_unlearn.engine.sharing.key import new_occasion
from dfl_unlearn.engine.sharing.references import reference_of, reusing_references
from dfl_unlearn.engine.tracking import TensorBoard
from dfl_unlearn.errors import DflUnlearnError, NumericalError, RefusedError
from dfl_unlearn.results.view import ResultsView
from dfl_unlearn.sections import ReportSection
from dfl_unlearn.store.folder import RunFolder
from dfl_unlearn.store.table import COLUMNS, NETWORK, ResultsTable
from dfl_unlearn.unlearning.apply import unlearn
from dfl_unlearn.unlearning.contracts import Outcome, UnlearningProtocol, label_of
from dfl_unlearn.unlearning.identity import settings
from dfl_unlearn.unlearning.kept.attempts import same_protocol
from dfl_unlearn.unlearning.kept.store import load_outcomes
from dfl_unlearn.unlearning.protocols.retrain import Retrain

if TYPE_CHECKING:
    from dfl_unlearn.pages.runs.comparison import Example

_KNOWN = ("settings", "run")
"""Columns of a table that a run folder says once, not in every row."""


@dataclass(frozen=True, kw_only=True)
class Refusal:
    """A protocol that did not carry out a request.

    Attributes:
        request_id: The request.
        protocol: What tables call it, e.g. ``at-peer.salun``.
        error: Why.
    """

    request_id: str
    protocol: str
    error: DflUnlearnError

    def __str__(self) -> str:
        """Return request, protocol and reason in one line."""
        kind = type(self.error).__name__
        return f"{self.request_id} by {self.protocol}: {kind}: {self.error}"


def planned(run: TrainedRun, protocols: Iterable[UnlearningProtocol]) -> TrainedRun:
    """Return a run on which several protocols are tried, all fixed in advance.

    After a refusal a claim on the same rows is conditional, since its cap may have been
    chosen by it. That one of these is refused says nothing of the others.

    Args:
        run: The trained run.
        protocols: All that will be tried, with their caps.

    Returns:
        The same run, which does not count their refusals against each other.
    """
    return run.replaced(refusals=run.refusals.planned(map(settings, protocols)))


def try_all(
    run: TrainedRun,
    requests: Sequence[ForgetRequest],
    protocols: Sequence[UnlearningProtocol],
    *,
    reference: bool,
    execution: ExecutionConfig,
    tell: Callable[[str], None],
    keep: bool = True,
    index: TrainingIndex | None = None,
) -> tuple[list[Outcome], list[Refusal]]:
    """Carry out every request by every protocol, each a trial on the same run.

    A protocol that refuses does not keep the others from trying.

    Args:
        run: The trained run.
        requests: Resolved requests with ids.
        protocols: The protocols.
        reference: Whether the network is retrained, once per request.
        execution: What changes the speed of retraining only.
        tell: Called with one line before each part of the work.
        keep: Whether outcomes are kept in the run's folder, and found there again.
        index: Names other cases of a sweep that may have retrained already.

    Returns:
        The outcomes, and what was refused.
    """
    folder = run.folder if keep else None
    # Without a folder, a solver that breaks down would take the others' outcomes along.
    passed_over = (RefusedError, NumericalError) if folder is None else (RefusedError,)
    known: list[Outcome] = []
    if folder is not None and (folder / "outcomes").is_dir():
        known = load_outcomes(run)
    outcomes: list[Outcome] = []
    refusals: list[Refusal] = []
    run = planned(run, protocols)
    occasion = new_occasion() if index is None else index.occasion
    for request in requests:
        before = [o for o in known if o.request == request]
        yardstick = next((o.reference for o in before if o.reference), None)
        if (
            folder is None
            and reference
            and not run.config.faults
            and Retrain() in protocols
        ):
            # It is the yardstick, too. A folder keeps outcomes in the order asked for.
            tell(f"forgetting {request.request_id} by retrain")
            with showing_progress(execution.progress):
                before = [unlearn(run, request, Retrain())]
            yardstick = before[0].reference
        for protocol in protocols:
            name = label_of(protocol)
            kept = [o for o in before if same_protocol(o.protocol, protocol)]
            if kept:
                outcomes.append(kept[0])
                continue
            if reference and yardstick is None:
                rows = request.size(run.data)
                tell(f"retraining without {rows} rows, as the yardstick")
                with reusing_references(occasion):
                    yardstick = reference_of(
                        run, request, execution=execution, keep=keep, index=index
                    )
            tell(f"forgetting {request.request_id} by {name}")
            try:
                with showing_progress(execution.progress), reusing_references(occasion):
                    outcome = unlearn(
                        run,
                        request,
                        protocol,
                        reference=yardstick if reference and yardstick else False,
                        folder=folder,
                    )
            except passed_over as error:
                refused = Refusal(
                    request_id=request.request_id, protocol=name, error=error
                )
                tell(f"refused: {refused}")
                refusals.append(refused)
                continue
            outcomes.append(outcome)
    return outcomes, refusals


def write_results(
    folder: RunFolder,
    run: TrainedRun,
    outcomes: Sequence[Outcome],
    tables: Sequence[ResultsTable],
    report: ReportSection,
    page: str | Path | None = None,
    refusals: Sequence[Refusal] = (),
    also: "Iterable[Example]" = (),
) -> Path | None:
    """Write metric rows, tables, figures and the page of a run.

    Args:
        folder: The run folder.
        run: The run.
        outcomes: Its outcomes.
        tables: One table of metrics per outcome.
        report: Which figures and whether the page.
        page: Where the page goes; None is ``report.html`` in the folder.
        refusals: What was refused; noted in the results.
        also: Further runs for the page; see ``write_report``.

    Returns:
        Where the page was written, or None.
    """
    with folder.locked():
        _write_rows(folder, run, tables, refusals)
    if tables:
        rows = [row for each in tables for row in each.rows]
        network = [row for row in rows if row["peer"] == NETWORK]
        peers = [row for row in rows if 0 <= row["peer"] < run.topology.n]
        folder.path("tables").mkdir(exist_ok=True)
        with together():
            for name, part in (("metrics", network), ("peers", peers)):
                places = (folder.path(f"tables/{name}.{e}") for e in ("csv", "parquet"))
                ResultsTable._of_checked(part)._to_both(*places)
    source: Any = list(outcomes) if outcomes else run
    view = ResultsView.of(source, list(tables) if outcomes else None)
    if report.tensorboard:
        board = TensorBoard(folder.path("tensorboard"))
        for label, table, claim in zip(
            view.labels, tables, view.certificates, strict=True
        ):
            board.on_forgotten(label, table, claim)
    if (report.figures or report.html) and view.influence().mode == "exact":
        keep_influence(run.replaced(folder=folder.root), view.influence())
    # Drawing is imported where something is drawn: cases of a sweep rarely do.
    if report.figures:
        from dfl_unlearn.plots import save_figures

        figures = folder.path("figures")
        figures.mkdir(exist_ok=True)
        still = [kind for kind in report.figures if kind != "gif" and kind != "mp4"]
        save_figures(view, figures, formats=still)
        for kind in sorted(set(report.figures) - set(still)):
            from dfl_unlearn.plots.animation import animate

            animate(view, figures / f"influence.{kind}")
    if not report.html:
        return None
    from dfl_unlearn.report import write_report

    return write_report(
        view, page if page is not None else folder.path("report.html"), also=also
    )


def _known_rows(folder: RunFolder) -> tuple[Counter[Any], list[Any]]:
    """Return how often each metric row is there, and refusals told."""
    with understood(f"{folder.root}/results.jsonl"):
        rows = list(folder.records())
        known = Counter(_key(row) for row in rows if row["type"] == "metric")
        return known, [row["detail"] for row in rows if row.get("what") == "refused"]


def _write_rows(
    folder: RunFolder,
    run: TrainedRun,
    tables: Sequence[ResultsTable],
    refusals: Sequence[Refusal],
) -> None:
    """Add what is not in the results yet, row by row: a kill may have cut a table.

    A protocol that is tried with several settings has rows that look alike.
    """
    known, told = _known_rows(folder)
    new: list[dict[str, Any]] = []
    for table in tables:
        for row in table.rows:
            if known and known[_key(row)]:
                known[_key(row)] -= 1
            else:
                new.append(_record(row))
    new += [
        {
            "type": "event",
            "round": run.state.round,
            "what": "refused",
            "detail": str(refused),
        }
        for refused in refusals
        if str(refused) not in told
    ]
    if new:
        folder.append(*new)
    folder.sync()


def _key(row: Mapping[str, Any]) -> tuple[Any, ...]:
    return tuple(row.get(column) for column in COLUMNS if column != "value")


def _record(row: Mapping[str, Any]) -> dict[str, Any]:
    """Return a metric row as it is stored; a number that is not finite is a note."""
    record = {**row, "type": "metric"}
    for column in _KNOWN:
        record.pop(column, None)
    if not math.isfinite(row["value"]):
        record |= {"value": None, "note": repr(float(row["value"]))}
    return record
