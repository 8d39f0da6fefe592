"""Keeping equal curves visible, by drawing the lower one wider."""

from collections.abc import Sequence

import numpy as np
from matplotlib.axes import Axes
from matplotlib.lines import Line2D

from dfl_unlearn.reporting.results.figure_data.curve_helpers import Floats
from dfl_unlearn.reporting.scales.overlap import covering_curves

_RIM = 1.8  # points by which a line is wider than those that hide it


def reveal_hidden_lines(axes: Axes, lines: Sequence[Line2D]) -> None:
    """Widen the lines, and enlarge the lone markers, that others of them hide."""
    if not axes.axison:  # such as a table or a network
        return
    axes.autoscale_view()
    points = {
        line: _points(axes, line) for line in sorted(lines, key=Line2D.get_zorder)
    }
    points = {line: own for line, own in points.items() if len(own)}
    joined = [x for x in points if x.get_linestyle() != "None" and len(points[x]) > 1]
    marked = [
        x for x in points if x not in joined and x.get_marker() not in ("None", "")
    ]
    covering = covering_curves([points[line] for line in joined])
    for line, above in reversed([*zip(joined, covering, strict=True)]):
        # A line of the same colour shows the same result in another style.
        others = [joined[k] for k in above if joined[k].get_color() != line.get_color()]
        widths = (other.get_linewidth() + _RIM for other in others)
        line.set_linewidth(max([line.get_linewidth(), *widths]))
    covering = covering_curves([points[line] for line in marked], joined=False)
    for line, above in reversed([*zip(marked, covering, strict=True)]):
        sizes = (marked[k].get_markersize() + 2 * _RIM for k in above)
        line.set_markersize(max([line.get_markersize(), *sizes]))


def _points(axes: Axes, line: Line2D) -> Floats:
    """Return a line's finite points, in fractions of its panel."""
    drawn = line.get_transform().transform(line.get_path().vertices)
    points = axes.transAxes.inverted().transform(drawn)
    return np.asarray(points[np.isfinite(points).all(axis=1)])
