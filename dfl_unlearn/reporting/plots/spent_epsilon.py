"""The figure of the epsilon spent by round."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from numpy.typing import ArrayLike

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.accounting.guarantee_statement import VACUOUS_ABOVE, GuaranteeStatement
from dfl_unlearn.errors import MissingInputError, RefusedError, UnsupportedRequestError
from dfl_unlearn.reporting.figure_data.curve_helpers import Floats
from dfl_unlearn.reporting.figure_data.spent_epsilon import ServedRequest, SpentEpsilon
from dfl_unlearn.reporting.figure_data.training import label_by_trainer
from dfl_unlearn.reporting.plots._style import number_axis
from dfl_unlearn.reporting.plots.method_marks import guarantee_keys, method_marker
from dfl_unlearn.reporting.plots.paper.figure import (
    add_caption,
    add_title,
    keep_rows,
    legend_below,
    panel_grid,
    resize,
    width_and_panel_stacking,
)
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    escape_without_truncating,
    scale_length_to_font,
)
from dfl_unlearn.reporting.plots.registry import plots
from dfl_unlearn.reporting.results.method_styles import MethodStyle, method_styles
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.results.table_notes import join_names
from dfl_unlearn.reporting.scales.colours import CURVES, GREY, PALE
from dfl_unlearn.reporting.scales.ticks import axis_ticks
from dfl_unlearn.simulation.trained_run import TrainedRun

_APART = 0.3  # from the numbers of an epsilon axis to its two rows, relative to them
_LINE_WIDTH = 1.2
_MARKER_SIZE = 4
_BUDGET: dict[str, Any] = {"color": GREY, "linewidth": 0.8, "linestyle": (0, (4, 2))}


@plots.register("epsilon")
def epsilon(view: ResultsView, figure: Figure) -> None:
    """The ε spent by round: of each sample in private training, and of forget sets.

    ``plot`` also accepts a list or a dictionary of runs for this figure. Each outcome
    of a view is shown as the run that continues from it.

    A round's value is what the accountant proves for the releases up to that round,
    at the δ of the run's budget. The ledger itself pays for all planned rounds in
    advance. Retraining repeats the rounds, so its cost is a jump. Beyond 1,000 rounds,
    the curve has that many steps, each at the value of its last round.

    Requests add a panel for the forget sets, each of which has its own account. A
    marker shows the largest account that its request charged, and the line the largest
    so far. The row "no bound" holds what has no guarantee, or an ε above 50.

    In the frame, ``sample-epsilon`` and ``epsilon`` are the lines of the two panels.
    """
    draw_epsilon(continued_runs(view), figure)


def continued_runs(view: ResultsView) -> dict[str, TrainedRun]:
    """Return the run after each outcome of a view, or else the view's run."""
    runs: dict[str, TrainedRun] = {}
    # Reading the guarantees tests any claim of exactness before a run records it.
    for label, outcome, _ in zip(
        view.labels, view.outcomes, view.guarantees, strict=True
    ):
        # No run continues while a peer is pending, or from a request with a round.
        with suppress(RefusedError, UnsupportedRequestError):
            runs[label] = outcome.as_run()
    return runs or label_by_trainer([view.run])


def draw_epsilon(runs: Mapping[str, TrainedRun], figure: Figure) -> None:
    """Draw ``epsilon`` for one or more runs."""
    painter = EpsilonPainter([SpentEpsilon.of(name, run) for name, run in runs.items()])
    if not painter.panel_count:
        raise MissingInputError(
            "epsilon: needs private training or an applied request, got neither; "
            "without noise every sample's ε is infinite, so train with DpGossip"
        )
    painter.draw(panels_over_rounds(figure, painter.panel_count))
    add_title(figure, "Privacy spent")
    legend_below(figure, painter.keys([one.name for one in painter.runs]))
    add_caption(figure, *painter.caption())
    keep_rows(figure, lambda: (row for one in painter.runs for row in one.rows()))


def panels_over_rounds(figure: Figure, count: int) -> list[Axes]:
    """Return panels over the same rounds, one above the other."""
    width, _ = width_and_panel_stacking(figure)
    resize(figure, width, scale_length_to_font(0.4 + max(2.0, 1.3 * count)))
    panels = panel_grid(figure, count, 1, sharex=True)
    for axes in panels:
        axes.grid(axis="y")
        number_axis(axes, "y")
    panels[-1].set_xlabel("round")
    number_axis(panels[-1], "x", "integer")
    figure.align_ylabels(panels)
    return panels


class EpsilonPainter:
    """Draws what some runs have spent, and styles their lines and requests."""

    def __init__(self, runs: Sequence[SpentEpsilon]) -> None:
        """Choose the style of each run, and of the protocols in runs with several."""
        self.runs = runs
        self._served = [request for one in runs for request in one.requests]
        self._is_private = any(one.is_private for one in runs)
        # A run with one protocol counts as a variant of it, and so has its colour.
        names = [
            f"{_sole_protocol(one) or one.name} ({k})" for k, one in enumerate(runs)
        ]
        mixed = [one for one in runs if not _sole_protocol(one)]
        protocols = sorted({x.protocol for one in mixed for x in one.requests})
        styles = method_styles([*names, *protocols])
        self._lines = [styles[name] for name in names]
        if not self._served and len(runs) <= len(CURVES):  # no protocol needs a colour
            self._lines = [MethodStyle(colour, "circle") for colour in CURVES]
        self._marks = {name: styles[name] for name in protocols}

    @property
    def panel_count(self) -> int:
        """The number of panels: for the forget sets, and for each sample."""
        return [bool(self._served), self._is_private].count(True)

    def line(self, number: int) -> dict[str, Any]:
        """Return the options of a run's lines."""
        return {"color": self._lines[number].colour, "linewidth": _LINE_WIDTH}

    def marker(self, number: int, request: ServedRequest) -> dict[str, Any]:
        """Return the options of a request's marker."""
        style = self._lines[number]
        if not _sole_protocol(self.runs[number]):
            style = self._marks[request.protocol]
        return method_marker(style, request.claim, _MARKER_SIZE) | {"zorder": 4}

    def draw(self, panels: Sequence[Axes]) -> None:
        """Fill ``panel_count`` panels."""
        if self._served:
            self._draw_forget_sets(panels[0])
        if self._is_private:
            self._draw_samples(panels[-1])
        last = max(1, *(one.points[-1].round for one in self.runs))
        panels[0].set_xlim(-0.03 * last, 1.04 * last)

    def keys(self, names: Sequence[str]) -> list[Line2D]:
        """Return the legend: the runs under these names, protocols and guarantees."""
        keys = []
        for number, (one, name) in enumerate(zip(self.runs, names, strict=True)):
            look = self.line(number)
            if _sole_protocol(one):
                look |= _key_marker(self._lines[number], one.requests)
            keys.append(Line2D([], [], label=escape_without_truncating(name), **look))
        for name, style in self._marks.items():
            shape = _key_marker(style, [x for x in self._served if x.protocol == name])
            label = escape_without_truncating(name)
            keys.append(Line2D([], [], linestyle="", label=label, **shape))
        if self._limits():
            keys.append(Line2D([], [], label="budget", **_BUDGET))
        return keys + guarantee_keys(request.claim for request in self._served)

    def caption(self) -> list[str]:
        """Return sentences on what the panels show."""
        names = grouped((one.delta, one.name) for one in self.runs)
        deltas = [f"δ = {x:g} for {join_names(own)}" for x, own in names.items()]
        at = f"δ = {self.runs[0].delta:g}" if len(names) == 1 else "; ".join(deltas)
        sentences = [f"The ε spent up to each round, at {at}."]
        if self._served:
            sentences.append(
                "Each forget set has its own account: a marker shows that of its "
                "request, and the line the largest so far, even after a retraining."
            )
        if self._is_private:
            sentences.append(
                "The ε per sample holds against an observer of all messages."
            )
        caveats = dict.fromkeys(one.caveat for one in self.runs if one.caveat)
        return [*sentences, *(f"It {caveat}." for caveat in caveats)]

    def _limits(self) -> set[float]:
        """Return the budgets for each sample that fit on the axis."""
        limits = {one.limit for one in self.runs if one.limit is not None}
        return {limit for limit in limits if limit <= VACUOUS_ABOVE}

    def _draw_forget_sets(self, axes: Axes) -> None:
        values = [request.epsilon for request in self._served]
        height_of = epsilon_axis(axes, values, has_exact=True)
        for number, one in enumerate(self.runs):
            if not one.requests:
                continue
            # Each value holds until the next request, and the last one to the end.
            largest = one.per_forget_set
            rounds = np.append(largest.x, one.points[-1].round)
            heights = height_of(np.append(largest.y, largest.y[-1]))
            axes.step(rounds, heights, where="post", **self.line(number))
            for request in one.requests:
                mark = self.marker(number, request)
                axes.plot(request.round, height_of(request.epsilon), **mark)
        axes.set_ylabel("ε spent\nper forget set")

    def _draw_samples(self, axes: Axes) -> None:
        curves = [one.per_sample for one in self.runs]
        values = np.concatenate([[*self._limits()], *(curve.y for curve in curves)])
        height_of = epsilon_axis(axes, values, has_exact=False)
        for limit in self._limits():
            axes.axhline(limit, **_BUDGET)
        for number, curve in enumerate(curves):
            # The curve is concave, so a line between two points would lie below it.
            axes.step(curve.x, height_of(curve.y), where="pre", **self.line(number))
        axes.set_ylabel("ε spent\nper sample")


def _sole_protocol(spent: SpentEpsilon) -> str:
    """Return the protocol that served all of a run's requests, or ""."""
    protocols = {request.protocol for request in spent.requests}
    return protocols.pop() if len(protocols) == 1 else ""


def _key_marker(style: MethodStyle, served: Sequence[ServedRequest]) -> dict[str, Any]:
    """Return the legend's marker, filled as for the weakest guarantee."""
    weakest = GuaranteeStatement.weakest(request.claim for request in served)
    return method_marker(style, weakest, _MARKER_SIZE)


def epsilon_axis(
    axes: Axes, values: ArrayLike, *, has_exact: bool
) -> Callable[[ArrayLike], Floats]:
    """Give exact results a row below the numbers, and those without a bound one above.

    A vacuous epsilon bounds nothing, and would flatten all others.

    Returns:
        The function from epsilon to its height on the axis.
    """
    shown = np.asarray(values, dtype=np.float64)
    finite = shown[(shown > 0) & (shown <= VACUOUS_ABOVE)]
    top = float(finite.max()) if finite.size else 1.0
    low = -_APART * top if has_exact else 0.0
    high = (1 + _APART) * top
    ticks = axis_ticks(0, 1.05 * top, most=4 if has_exact else 6) if finite.size else {}
    rows = {low: "exact"} if has_exact else {}
    if has_exact or (shown > VACUOUS_ABOVE).any():
        rows[high] = "no bound"
    ticks |= rows
    axes.set_yticks(list(ticks), list(ticks.values()))
    half = 0.45 * _APART * top
    for row in rows:
        axes.axhspan(row - half, row + half, color=PALE, alpha=0.6, linewidth=0)
    axes.set_ylim(low - half if has_exact else 0, high + half if rows else 1.08 * top)

    def height_of(epsilon: ArrayLike) -> Floats:
        given = np.asarray(epsilon, dtype=np.float64)
        return np.select([given == 0, given > VACUOUS_ABOVE], [low, high], given)

    return height_of
