"""Keeping equal curves visible, with stripes and with markers of unequal size."""

from collections.abc import Sequence

import numpy as np
from matplotlib.axes import Axes
from matplotlib.colors import same_color
from matplotlib.lines import Line2D
from matplotlib.patches import PathPatch

from dfl_unlearn.reporting.figure_data.curve_helpers import Floats
from dfl_unlearn.reporting.scales.overlap import covering_curves

FIXED_SIZE = "_fixed size"  # the label of a marker whose size shows a value
_STRIPE = 4.0  # points
_RIM = 3.6  # points by which a marker is larger than those that hide it


def reveal_hidden_lines(axes: Axes, lines: Sequence[Line2D]) -> None:
    """Make those of a panel's lines and markers visible that others of them hide."""
    if not axes.axison:  # such as a table or a network
        return
    axes.autoscale_view()
    points = {
        line: _points(axes, line) for line in sorted(lines, key=Line2D.get_zorder)
    }
    joined = [x for x in points if x.get_linestyle() != "None" and len(points[x]) > 1]
    _add_stripes(axes, joined, covering_curves([points[line] for line in joined]))
    marked = [
        line
        for line in points
        if line.get_marker() not in ("None", "") and len(points[line])
        if line.get_markevery() is None or line not in joined  # or else staggered
        if line.get_label() != FIXED_SIZE
    ]
    covering = covering_curves([points[line] for line in marked], joined=False)
    for k in reversed(range(len(marked))):
        sizes = (marked[above].get_markersize() + _RIM for above in covering[k])
        marked[k].set_markersize(max([marked[k].get_markersize(), *sizes]))
        fill = marked[k].get_markerfacecolor()
        for above in (marked[index] for index in covering[k]):
            colours = above.get_markerfacecolor(), above.get_markeredgecolor()
            merges = all(same_color(colour, fill) for colour in colours)
            if merges and above.get_marker() != marked[k].get_marker():
                above.set_markeredgecolor("white")


def _add_stripes(axes: Axes, lines: list[Line2D], covering: list[list[int]]) -> None:
    """Repeat each hidden line as dashes on top, so that equal lines take turns."""
    for line, above in zip(lines, covering, strict=True):
        # A line of the same colour on top shows the same result in another style.
        if not above or same_color(line.get_color(), lines[above[-1]].get_color()):
            continue
        turns = 1 + max(map(len, covering))
        dash = _STRIPE / line.get_linewidth()  # dashes are given in line widths
        stripes = PathPatch(
            line.get_path(),
            transform=line.get_transform(),
            fill=False,
            color=line.get_color(),
            linewidth=line.get_linewidth(),
            linestyle=(len(above) * dash, (dash, (turns - 1) * dash)),
            joinstyle="round",
            zorder=lines[above[-1]].get_zorder(),
        )
        axes.add_artist(stripes)


def _points(axes: Axes, line: Line2D) -> Floats:
    """Return a line's finite points, in fractions of its panel."""
    drawn = line.get_transform().transform(line.get_path().vertices)
    points = axes.transAxes.inverted().transform(drawn)
    return np.asarray(points[np.isfinite(points).all(axis=1)])
