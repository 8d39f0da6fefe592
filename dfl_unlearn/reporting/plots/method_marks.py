"""Matplotlib markers and bars in a method's style, filled by its guarantee."""

from collections.abc import Iterable
from functools import cache, partial
from typing import Any

import numpy as np
from matplotlib.colors import to_hex, to_rgb
from matplotlib.lines import Line2D
from matplotlib.path import Path
from numpy.typing import NDArray

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.accounting.guarantee_statement import (
    GuaranteeStatement,
    strongest_first,
)
from dfl_unlearn.reporting.figure_data.curve_helpers import format_seeds
from dfl_unlearn.reporting.results.method_styles import MethodStyle, fill_opacity
from dfl_unlearn.reporting.scales.colours import GREY

NO_GUARANTEE = (0, (3, 1.5))
"""Dashes of a line through results without a guarantee."""


def _polygon(corners: int, *radii: float) -> NDArray[np.float64]:
    """Return a regular polygon that points up, or a star for two radii."""
    turn = np.linspace(0, 2 * np.pi, corners * len(radii), endpoint=False)
    lengths = np.tile(radii, corners)
    return np.stack([lengths * np.sin(turn), lengths * np.cos(turn)], axis=1)


_PLUS = np.array([(-1, 3), (1, 3), (1, 1), (3, 1), (3, -1), (1, -1)]) / 2.6
_CORNER = np.array([(1.0, 1.0), (1.0, -1.0), (-1.0, 1.0)]) - 0.2
_HOURGLASS = 0.9 * np.array([(1.0, 1.0), (-1.0, 1.0), (1.0, -1.0), (-1.0, -1.0)])
# Outlines of about equal area, with the plotly symbols that they give when turned.
_OUTLINES: tuple[tuple[NDArray[np.float64], dict[str, int]], ...] = (
    (_polygon(24, 1.0), {"circle": 0}),
    (_polygon(4, 1.2), {"diamond": 0, "square": 45}),
    (_polygon(5, 1.12), {"pentagon": 0}),
    (_polygon(6, 1.08), {"hexagon": 0}),
    (
        _polygon(3, 1.3),
        {f"triangle-{to}": 90 * k for k, to in enumerate(("up", "right", "down"))}
        | {"triangle-left": 270},
    ),
    (
        _CORNER,
        {f"triangle-{to}": 90 * k for k, to in enumerate(("ne", "se", "sw", "nw"))},
    ),
    (np.concatenate([_PLUS, -_PLUS]), {"cross": 0, "x": 45}),
    (_HOURGLASS, {"hourglass": 0, "bowtie": 90}),
    (_polygon(2, 1.45, 0.72), {"diamond-tall": 0, "diamond-wide": 90}),
    (_polygon(3, 1.55, 0.5), {"star-triangle-up": 0, "star-triangle-down": 180}),
    (_polygon(4, 1.45, 0.6), {"star-diamond": 0, "star-square": 45}),
    (_polygon(5, 1.45, 0.62), {"star": 0}),
    (_polygon(6, 1.3, 0.75), {"hexagram": 0}),
)


def method_marker(
    style: MethodStyle, claim: GuaranteeStatement, size: float = 5.0
) -> dict[str, Any]:
    """Return the options of ``Axes.plot`` for a method's marker."""
    outline = _outline(style.symbol, style.angle)
    return {
        "marker": outline,
        "markersize": size * float(np.abs(np.asarray(outline.vertices)).max()),
        "markeredgewidth": 0.9,
        "markeredgecolor": style.colour,
        "markerfacecolor": _fill(style.colour, claim),
        "color": style.colour,
    }


def method_bar(colour: str, claim: GuaranteeStatement) -> dict[str, Any]:
    """Return the options of a method's bar; a heuristic result is hatched."""
    hatch = {"heuristic": "////", "pending": "...."}.get(claim.look)
    return {"facecolor": _fill(colour, claim), "edgecolor": colour, "hatch": hatch}


def guarantee_keys(claims: Iterable[GuaranteeStatement]) -> list[Line2D]:
    """Return legend entries that explain the fills of these guarantees."""
    marker = partial(method_marker, MethodStyle(GREY, "circle"))
    alike = grouped((fill_opacity(one), one) for one in strongest_first(claims))
    return [
        Line2D([], [], ls="", label=" or ".join(map(str, same)), **marker(same[0]))
        for same in alike.values()
    ]


def spread_key(counts: Iterable[int], *, band: bool = False) -> Line2D:
    """Return a legend entry that says what a point and its error bar or band are."""
    counts = list(counts)
    label = format_seeds(counts)
    if max(counts) == 1:
        return Line2D([], [], linestyle="", label=label)
    look: Any = {"linestyle": "", "marker": "|", "markersize": 8, "color": GREY}
    if band:
        look = {"linewidth": 6, "solid_capstyle": "butt", "color": GREY, "alpha": 0.3}
    return Line2D([], [], label=f"mean ± SD, {label}", **look)


def _fill(colour: str, claim: GuaranteeStatement) -> str:
    """Blend with white, since a line would show through a transparent fill."""
    red, green, blue = 1 - fill_opacity(claim) * (1 - np.array(to_rgb(colour)))
    return to_hex((red, green, blue))


@cache
def _outline(symbol: str, angle: int) -> Path:
    points, turned = next((p, by[symbol]) for p, by in _OUTLINES if symbol in by)
    cos, sin = np.cos(np.radians(turned + angle)), np.sin(np.radians(turned + angle))
    points = points @ np.array([[cos, -sin], [sin, cos]])
    return Path(np.concatenate([points, points[:1]]), closed=True)
