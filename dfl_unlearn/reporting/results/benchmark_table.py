"""The method-by-metric table of a sweep, with means and deviations over its seeds."""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import numpy as np

from dfl_unlearn._core import html as h
from dfl_unlearn._core import validate
from dfl_unlearn._core.files.atomic_write import write_file
from dfl_unlearn._core.files.corruption_errors import reraise_as_corruption
from dfl_unlearn._core.stats import format_bytes, format_count, round_up
from dfl_unlearn.accounting.certificate import CLAIMED
from dfl_unlearn.evaluation.metrics import metrics as registry
from dfl_unlearn.evaluation.tables.metric_table import ATTACKS, World
from dfl_unlearn.reporting.results.benchmark_trials import (
    Trial,
    is_request_axis,
    read_trials,
)
from dfl_unlearn.reporting.results.figure_data.curve_helpers import CLAIM_WORDS
from dfl_unlearn.reporting.results.figure_data.sweep_axis_labels import (
    axis_display_names,
)
from dfl_unlearn.reporting.results.protocol_comparison import (
    COSTS,
    PREPARATION,
    UNCONVERGED,
    Column,
    unproven_assumption_notes,
)
from dfl_unlearn.reporting.results.seed_summaries import LARGEST
from dfl_unlearn.reporting.results.sweep_join import number_repeated_names
from dfl_unlearn.reporting.results.sweep_labels_and_certificates import CLAIMS
from dfl_unlearn.reporting.results.sweep_table_export import frame_to_csv
from dfl_unlearn.reporting.results.sweep_view import SweepView
from dfl_unlearn.reporting.results.text_table_formats import TextTable
from dfl_unlearn.reporting.results.weak_forgetting_warning import forgetting_note
from dfl_unlearn.unlearning.cost import Cost
from dfl_unlearn.unlearning.recovery_curve import RecoveryCurve

if TYPE_CHECKING:
    import pandas as pd

_RECOVERY = "rounds-to-recover"
_SETS = {
    "test": "the held-out test set",
    "retain": "the remaining training samples",
    "forget": "the samples to be forgotten",
}
_STANDARD = (
    *(
        (f"{s}-accuracy", f"{s} accuracy", f"on {w}", "fraction")
        for s, w in _SETS.items()
    ),
    *(
        (f"{s}-mse", f"{s} MSE", f"mean squared error on {w}", "")
        for s, w in _SETS.items()
    ),
    (
        "mia-loss-auc",
        "MIA AUC",
        "membership inference by the loss; the ideal is the retrained model's value",
        "",
    ),
    (
        "attack-success",
        "attack success",
        "test images with the backdoor trigger that are classified as the target",
        "fraction",
    ),
    (
        "gap",
        "gap to retraining",
        "mean distance in the three accuracies and an entropy attack",
        "fraction",
    ),
    (
        _RECOVERY,
        "rounds to recover",
        "recovery rounds until test accuracy reaches that of retraining",
        "rounds",
    ),
    ("cost-gradient-evaluations", "gradients", COSTS["gradients"], "gradients"),
    ("cost-payload-bytes", "bytes", COSTS["bytes"], "bytes"),
)
COLUMNS = tuple(
    Column(metric=metric, title=title, meaning=meaning, unit=unit)
    for metric, title, meaning, unit in _STANDARD
)
"""The standard columns; those that a sweep names come before the two costs."""
_CURVES = ("test-accuracy", "forget-accuracy", "attack-success")


@dataclass(frozen=True, kw_only=True)
class Cell:
    """Mean and sample standard deviation of the ``count`` finite of ``total`` values.

    Either is NaN if there are too few. For a bound, ``mean`` is the maximum.
    """

    mean: float
    std: float
    count: int
    total: int

    @classmethod
    def of(cls, metric: str, values: Sequence[float]) -> "Cell":
        """Aggregate the values of one metric."""
        finite = np.array([value for value in values if math.isfinite(value)])
        mean = float(finite.mean()) if len(finite) else math.nan
        std = float(finite.std(ddof=1)) if len(finite) > 1 else math.nan
        if metric in LARGEST:
            mean, std = float(np.max(values)), math.nan
        return cls(mean=mean, std=std, count=len(finite), total=len(values))


@dataclass(frozen=True, kw_only=True)
class Row:
    """One method in one setting.

    Attributes:
        method: ``before``, ``retrained``, or a protocol.
        world: ``before``, ``reference``, or ``after`` for a protocol.
        cells: The measured metrics.
        runs: Number of results: seeds times requests.
        claim: The weakest certificate status; "" where none applies.
        epsilon: The largest guaranteed epsilon; None unless every run has one.
        guarantee: Both as text.
        reason: Why results are missing, or "".
    """

    method: str
    world: World
    cells: Mapping[str, Cell]
    runs: int
    claim: str = ""
    epsilon: float | None = None
    guarantee: str = ""
    reason: str = ""

    def text(self, column: Column) -> str:
        """Format a cell; fractions are percentages, without the sign."""
        cell = self.cells.get(column.metric)
        if cell is None:
            return ""
        if not math.isfinite(cell.mean):
            return "not reached" if column.metric == _RECOVERY else "-"
        text = _format_number(column, cell.mean)
        counted = column.unit in ("gradients", "bytes")
        if cell.std > 0 or (cell.std == 0 and not counted):
            text += f" ± {_format_number(column, cell.std)}"
        return text + f" ({cell.count}/{cell.total})" * (cell.count < cell.total)


@dataclass(frozen=True, kw_only=True)
class Block:
    """The rows of one setting; ``setting`` has each varied axis and ``request``."""

    title: str
    setting: Mapping[str, str]
    rows: tuple[Row, ...]
    trials: tuple[Trial, ...]


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class BenchmarkTable:
    """A sweep's results with a row per method and setting, and a column per metric.

    Attributes:
        view: The sweep.
        columns: The metrics that were measured.
        blocks: The rows of each setting and request.
        notes: Caveats, e.g. that training had not converged.
    """

    view: SweepView
    columns: tuple[Column, ...]
    blocks: tuple[Block, ...]
    notes: tuple[str, ...]

    @classmethod
    def of(cls, sweep: SweepView | str | Path) -> Self:
        """Return the table of any sweep or its folder, also of an unfinished one."""
        view = sweep if isinstance(sweep, SweepView) else SweepView.open(sweep)
        names = zip(view.axes, axis_display_names(view.axes, view.plans), strict=True)
        blocks = _blocks(list(read_trials(view)), dict(names))
        notes = tuple(dict.fromkeys(_notes(blocks)))
        return cls(
            view=view, columns=_columns(view, blocks), blocks=blocks, notes=notes
        )

    def to_frame(self) -> "pd.DataFrame":
        """Return one row per setting and method.

        Returns:
            The columns ``setting``, one per varied axis, ``request``, ``method`` and
            ``world``; each metric's mean under its name (accuracies as fractions) and
            its deviation under ``<name>-std``; ``claim``, ``epsilon``, ``runs`` and
            ``reason``. A metric that is not finite in some runs, such as
            ``rounds-to-recover``, also has the number of others in ``<name>-count``.
        """
        import pandas as pd

        rows = [(block, row) for block in self.blocks for row in block.rows]
        partial = {m for _, r in rows for m, c in r.cells.items() if c.count < c.total}
        absent = Cell(mean=math.nan, std=math.nan, count=0, total=0)
        records = []
        for block, row in rows:
            record: dict[str, Any] = {"setting": block.title, **block.setting}
            record |= {"method": row.method, "world": row.world}
            for name in (column.metric for column in self.columns):
                cell = row.cells.get(name, absent)
                record |= {name: cell.mean, f"{name}-std": cell.std}
                record |= {f"{name}-count": cell.count} if name in partial else {}
            epsilon = math.nan if row.epsilon is None else row.epsilon
            record |= {"claim": row.claim, "epsilon": epsilon, "runs": row.runs}
            records.append(record | {"reason": row.reason})
        return pd.DataFrame(records)

    def recovery(self) -> "pd.DataFrame":
        """Return the recovery curves, with one row per run and round.

        Returns:
            The columns ``setting``, one per varied axis, ``request``, ``method``,
            ``seed``, ``request_id``, ``round`` (0 is directly after the unlearning
            step), ``test-accuracy``, ``forget-accuracy`` and ``attack-success``.
        """
        import pandas as pd

        records = []
        for block in self.blocks:
            for trial in (t for t in block.trials if t.record.get("recovery")):
                with reraise_as_corruption(trial.case.folder):
                    curve = RecoveryCurve.from_json(trial.record["recovery"])
                front = block.title, *block.setting.values(), trial.method
                series = (
                    curve.test_accuracy,
                    curve.forget_accuracy,
                    curve.attack_success,
                )
                records += [
                    (*front, trial.case.seed, trial.request_id, *point)
                    for point in zip(curve.rounds, *series, strict=True)
                ]
        axes = self.blocks[0].setting if self.blocks else ["request"]
        names = ["setting", *axes, "method", "seed", "request_id", "round", *_CURVES]
        return pd.DataFrame(records, columns=names)

    def to_latex(
        self,
        path: str | Path | None = None,
        *,
        metrics: Iterable[str] | None = None,
        document: bool = False,
    ) -> str:
        r"""Return the table as a ``tabular``, which needs ``\usepackage{booktabs}``.

        Args:
            path: A file to write it to as well, or None.
            metrics: The columns to keep, by metric name; None keeps all.
            document: Whether to return a whole document that ``pdflatex`` compiles.

        Returns:
            The source, in ASCII, with the notes as comments.
        """
        return _written(self._text_table(metrics).to_latex(document=document), path)

    def to_markdown(
        self, path: str | Path | None = None, *, metrics: Iterable[str] | None = None
    ) -> str:
        """Return one Markdown table per setting; see ``to_latex``."""
        return _written(self._text_table(metrics).to_markdown(), path)

    def to_csv(self, path: str | Path) -> Path:
        """Write ``to_frame()`` as CSV, in which no text is a spreadsheet formula."""
        write_file(Path(path), frame_to_csv(self.to_frame()))
        return Path(path)

    def __repr__(self) -> str:
        """Return the tables, their legend and the notes."""
        return self._text_table().to_text()

    def _repr_html_(self) -> h.Html:
        """Return the tables and the notes as HTML, for notebooks and reports."""
        return self._text_table().to_html()

    def _text_table(self, metrics: Iterable[str] | None = None) -> TextTable:
        known = {column.metric: column for column in self.columns}
        chosen = list(known if metrics is None else metrics)
        chosen = [metrics] if isinstance(metrics, str) else chosen
        for name in chosen:
            validate.one_of(tuple(known), metrics=name)
        columns = [known[name] for name in chosen]

        def cells(row: Row) -> list[str]:
            name = row.method if row.world == "after" else f"({row.method})"
            if not row.runs:
                return [name, row.reason]
            return [name, *map(row.text, columns), row.guarantee]

        seeds = len(self.view.seeds)
        over = f"{seeds} seed{'s' * (seeds > 1)}"
        if any(t.group != t.request_id for b in self.blocks for t in b.trials):
            over += " and the peers forgotten in turn"
        caption = (
            f"Mean ± standard deviation over {over}; metrics are means over peers."
        )
        rows = [row for block in self.blocks for row in block.rows]
        if any("/" in row.text(column) for row in rows for column in columns):
            caption += " (k/n): only k of n runs have a value."
        titles = (c.title + " (%)" * (c.unit == "fraction") for c in columns)
        return TextTable(
            head=["", *titles, "guarantee"],
            sections=[(b.title, list(map(cells, b.rows))) for b in self.blocks],
            caption=caption,
            legend={c.title: c.meaning for c in columns if c.meaning}
            | {"guarantee": "the weakest certificate and the largest ε of all runs"},
            notes=self.notes,
        )


def _written(text: str, path: str | Path | None) -> str:
    if path is not None:
        write_file(Path(path), text.encode())
    return text


def _format_number(column: Column, value: float) -> str:
    if column.unit == "fraction":
        return f"{100 * value:.1f}"
    if column.unit == "rounds":
        return f"{value:.1f}"
    if column.unit in ("gradients", "bytes"):
        rounded = float(f"{value:.3g}")  # so that 999.7 k becomes 1 M
        return (format_bytes if column.unit == "bytes" else format_count)(rounded)
    if column.metric in LARGEST:
        return f"{round_up(value):g}"
    return f"{value:.3f}" if column.metric.endswith("-auc") else f"{value:.3g}"


def _blocks(trials: Sequence[Trial], names: Mapping[str, str]) -> tuple[Block, ...]:
    settings: dict[tuple[str, tuple[str, ...]], list[Trial]] = {}
    for trial in trials:
        key = trial.case.setting, tuple(trial.setting.values())
        settings.setdefault(key, []).append(trial)
    found = []
    for alike in settings.values():
        requests = {trial.group: trial.request for trial in alike if trial.group}
        for group, request in (requests or {"": ""}).items():
            own = tuple(trial for trial in alike if trial.group in (group, ""))
            setting = {
                axis: text
                for axis, text in own[0].setting.items()
                if not is_request_axis(axis)
            }
            words = [
                text
                if axis in ("topology", "data", "model")
                else f"{names[axis]}={text}"
                for axis, text in (setting if request else own[0].setting).items()
            ]
            words = [own[0].case.sweep] * (len({k[0] for k in settings}) > 1) + words
            title = ", ".join(words) or "All cases"
            if request:
                title = f"{title}: forgetting" if words else "Forgetting"
                title += f" {request}"
            setting["request"] = request
            found.append(
                Block(title=title, setting=setting, rows=_rows(own), trials=own)
            )
    titles = number_repeated_names([block.title for block in found])
    return tuple(replace(b, title=t) for b, t in zip(found, titles, strict=True))


def _rows(trials: Sequence[Trial]) -> tuple[Row, ...]:
    methods: dict[str, list[Trial]] = {}
    for trial in trials:
        methods.setdefault(trial.method, []).append(trial)
    tried = [_method_row(method, own) for method, own in methods.items()]
    # Every protocol's rows repeat the original and the retrained models.
    runs = list({(t.case.seed, t.request_id): t for t in trials if t.attempt}.values())
    before, again = (
        Row(method=name, world=world, cells=_cells(runs, world), runs=len(runs))
        for name, world in _REFERENCES
    )
    repeated = any(
        row.method == "retrain" and again.cells.items() <= row.cells.items()
        for row in tried
    )
    references = [before] if repeated else [before, again]
    return (*(row for row in references if row.cells), *tried)


_REFERENCES: tuple[tuple[str, World], ...] = (
    ("before", "before"),
    ("retrained", "reference"),
)


def _cells(trials: Sequence[Trial], world: World) -> dict[str, Cell]:
    values: dict[str, list[float]] = {}
    for trial in trials:
        for metric, value in trial.scores.get(world, {}).items():
            # An attack's value means nothing without that of the retrained model.
            if not metric.startswith(ATTACKS) or metric in trial.scores.get(
                "reference", ()
            ):
                values.setdefault(metric, []).append(value)
    return {metric: Cell.of(metric, found) for metric, found in values.items()}


def _method_row(method: str, trials: Sequence[Trial]) -> Row:
    done = [trial for trial in trials if trial.attempt]
    reason = next((trial.reason for trial in trials if trial.reason), "")
    cells = _cells(done, "after")
    row = Row(method=method, world="after", cells=cells, runs=len(done), reason=reason)
    attempts = [trial.attempt for trial in done if trial.attempt]
    if not attempts:
        return row
    claim = min((attempt.claim for attempt in attempts), key=CLAIMS.index)
    bounds = [
        attempt.certificate and attempt.certificate.epsilon for attempt in attempts
    ]
    known = [bound for bound in bounds if isinstance(bound, int | float)]
    epsilon = max(known) if claim in CLAIMED and len(known) == len(bounds) else None
    words = [CLAIM_WORDS[claim], *([f"ε = {round_up(epsilon):g}"] if epsilon else [])]
    states = {trial.record.get("status", "complete") for trial in done} - {"complete"}
    words += sorted(state.replace("_", " ") for state in states if claim != "pending")
    return replace(row, claim=claim, epsilon=epsilon, guarantee=", ".join(words))


def _columns(view: SweepView, blocks: Sequence[Block]) -> tuple[Column, ...]:
    """Return the measured ones of the standard metrics and of those named."""
    own = {}
    units = dict(view.frame[["metric", "unit"]].drop_duplicates().to_numpy(object))
    for plan in view.plans:
        named = plan.get("base", {}).get("evaluation", {}).get("metrics")
        lists = [named, *plan["axes"].get("evaluation.metrics", ())]
        for name in (n for names in lists if isinstance(names, list) for n in names):
            unit = "" if name.endswith("-auc") else units.get(name, "")
            meaning = registry.help(name).rstrip(".") if name in registry else ""
            own[name] = Column(metric=name, title=name, meaning=meaning, unit=unit)
    standard = {column.metric for column in COLUMNS}
    added = [column for name, column in own.items() if name not in standard]
    measured = {name for block in blocks for row in block.rows for name in row.cells}
    return tuple(
        c for c in (*COLUMNS[:-2], *added, *COLUMNS[-2:]) if c.metric in measured
    )


def _forgetting_notes(block: Block, *, titled: bool) -> Iterator[str]:
    """Yield a note for each method that forgot almost nothing in a setting."""
    means = {r.method: {m: c.mean for m, c in r.cells.items()} for r in block.rows}
    again = means.get("retrained") or means.get("retrain", {})
    for row in (row for row in block.rows if row.world == "after"):
        if note := forgetting_note(
            row.method + f" ({block.title})" * titled,
            row.claim,
            before=means.get("before", {}),
            after=means[row.method],
            retrained=again,
        ):
            yield note


def _notes(blocks: Sequence[Block]) -> Iterator[str]:
    said = {  # other notes are derived from the means over seeds instead
        b.title: [
            n for t in b.trials for n in t.case.notes if n.startswith(UNCONVERGED)
        ]
        for b in blocks
    }
    if titles := [title for title, notes in said.items() if notes]:
        where = f" This concerns {'; '.join(titles)}." * (len(titles) < len(blocks))
        yield said[titles[0]][0] + where
    prepared: dict[str, list[Cost]] = {}
    for block in blocks:
        for trial in block.trials:
            if spent := trial.record.get("preparation"):
                with reraise_as_corruption(trial.case.folder):
                    prepared.setdefault(trial.method, []).append(Cost(**spent))
        for row in (row for row in block.rows if row.runs and row.reason):
            where = f" ({block.title})" * (len(blocks) > 1)
            yield (
                f"{row.method}{where} has only {row.runs} of its runs; another is "
                f"{row.reason}".replace("another is failed", "another failed")
            )
        yield from _forgetting_notes(block, titled=len(blocks) > 1)
    conditional = {
        trial.method: trial.attempt.certificate
        for block in blocks
        for trial in block.trials
        if trial.attempt and trial.attempt.certificate
        if trial.attempt.claim == "certified_conditional"
    }
    for method, certificate in conditional.items():
        yield from (f"{method}: {n}" for n in unproven_assumption_notes(certificate))
    for method, costs in prepared.items():
        gradients = max(cost.gradient_evaluations for cost in costs)
        yield (
            f"{method} {PREPARATION}, done once before any request and not counted in "
            f"its row: up to {gradients:,} gradients and "
            f"{format_bytes(max(cost.payload_bytes for cost in costs))}."
        )
