"""What a sweep's view shows in a terminal or a notebook."""

from collections import Counter

from dfl_unlearn._core import html as h
from dfl_unlearn._core.terminal_text import wrap_lines
from dfl_unlearn._core.validate import strip_control_chars
from dfl_unlearn._core.wording import counted
from dfl_unlearn.engine.sample_privacy import format_epsilon
from dfl_unlearn.evaluation.training_scores import PRIVACY_NOTE
from dfl_unlearn.reporting.results.comparison_rows import RETAINED_EPSILON, Column
from dfl_unlearn.reporting.results.figure_data.flat_in_epsilon import sweep_notes
from dfl_unlearn.reporting.results.figure_data.sweep_data import (
    SummaryLine,
    SweepLines,
)
from dfl_unlearn.reporting.results.sweep_view import SweepView

_MOST_ROWS = 60


class SweepOverview:
    """The state of a sweep's cases, the test score at each point, and notes."""

    def __init__(self, view: SweepView) -> None:
        """Summarize the complete cases."""
        states = Counter(case.status for case in view.cases)
        counts = ", ".join(f"{count:,} {state}" for state, count in states.items())
        self.title = (
            f"Sweep {view.name!r}: {counted(len(view.cases), 'case')} ({counts}), "
            f"{counted(len(view.seeds), 'seed')}"
        )
        sweep = SweepLines(view)
        lines = sweep.utility
        self.rows = [_cells(sweep, line) for line in lines[:_MOST_ROWS]]
        retained = [line.claim.retained_epsilon for line in lines]
        if any(retained):
            for row, epsilon in zip(self.rows, retained, strict=False):
                row[RETAINED_EPSILON] = format_epsilon(epsilon)
        self.notes = sweep_notes(sweep)
        if any(line.claim.training_epsilon and not line.claim.status for line in lines):
            self.notes.append(PRIVACY_NOTE)
        refused = Counter(one.protocol for case in view.cases for one in case.refused)
        self.notes += [
            f"{protocol} rejected {counted(count, 'request')}; case_frame says why."
            for protocol, count in refused.items()
        ]
        if hidden := len(lines) - len(self.rows):
            self.notes.append(f"summary() has {counted(hidden, 'more row')}.")
        if states["failed"]:
            self.notes.append("case_frame has the errors of the failed cases.")

    def to_text(self) -> str:
        """Return the title, aligned columns and the notes."""
        import pandas as pd

        lines = [self.title]
        if self.rows:
            lines += pd.DataFrame(self.rows).to_string(index=False).splitlines()
        for note in self.notes:
            lines += wrap_lines(f"Note: {note}", later="  ")
        return "\n".join(map(strip_control_chars, lines))

    def to_html(self) -> h.Html:
        """Return the title, the notes and the table."""
        parts = [h.tag("p", self.title), h.bullet_list(self.notes)]
        if self.rows:
            cells = ([*row.values()] for row in self.rows)
            parts.append(h.table("", [*self.rows[0]], cells))
        return h.join(*parts)


def _cells(sweep: SweepLines, line: SummaryLine) -> dict[str, str]:
    """Return a row of the overview, by column title."""
    place, protocol, request = line.group
    cells = {
        name: sweep.short_value(k, place) for k, name in enumerate(sweep.axis_names)
    }
    if not request:
        own = {one.metric: one for one in sweep.lines if one.group == line.group}
        for metric in (line.metric, "cost-payload-bytes", "cost-simulated-seconds"):
            value = own[metric].after if metric in own else None
            column = Column.of(metric, line.unit)
            title = column.title.replace("time", "simulated time")
            cells[title] = column.format_value(value.mean if value else None)
        return cells | {"guarantee": line.claim.words}
    cells |= {"method": protocol, "request id": request}
    column = Column.of(line.metric, line.unit)
    means = {world: value.mean for world, value in line.worlds.items()}
    return cells | {
        f"{column.title} before": column.format_value(means.get("before")),
        "after": column.format_value(means.get("after")),
        "retrained": column.format_value(means.get("reference")),
        "guarantee": line.claim.words,
    }
