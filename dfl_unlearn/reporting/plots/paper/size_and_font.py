"""User-requested size and font of a figure."""

import difflib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from matplotlib import font_manager, rcParams

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InputFileError, InvalidArgumentError
from dfl_unlearn.reporting.plots._style import COLUMN, STYLE, TWO_COLUMNS
from dfl_unlearn.reporting.plots.formats import Size

NARROW = 5.0
"""Width in inches below which fonts shrink and panels are stacked vertically."""
_WIDTHS = {"column": COLUMN, "page": TWO_COLUMNS}
_GENERIC = ("serif", "sans-serif", "monospace")
_SCALED = (
    "font.size",
    "axes.titlesize",
    "axes.titlepad",
    "axes.labelsize",
    "xtick.labelsize",
    "ytick.labelsize",
    "legend.fontsize",
    "lines.linewidth",
)


@dataclass(frozen=True, kw_only=True)
class FigureSpec:
    """Requested size (inches), font (points) and title; None lets the plot decide.

    Without ``own_style``, Matplotlib's current settings apply instead of the font.
    """

    width: float | None = None
    height: float | None = None
    font: str = STYLE["font.family"]
    font_size: float = STYLE["font.size"]
    title: str | None = None
    own_style: bool = True

    @classmethod
    def of(
        cls,
        size: Size | None = None,
        *,
        font: str | Path | None = None,
        font_size: float | None = None,
        title: str | None = None,
    ) -> FigureSpec:
        """Validate the arguments of ``plot`` and return them as a ``FigureSpec``."""
        width, height = _parse_size(size)
        if font_size is None:
            font_size = 8 if width and width < NARROW else cls.font_size
        validate.number(font_size=font_size, at_least=4, at_most=72, why="give points")
        if title is not None:
            validate.of_type(str, why="'' leaves it out", title=title)
        return cls(
            width=width,
            height=height,
            font=cls.font if font is None else _resolve_font(font),
            font_size=font_size,
            title=title,
        )

    @property
    def style(self) -> Any:
        """The Matplotlib rcParams."""
        if not self.own_style:
            fonts = dict.fromkeys([*rcParams["font.family"], STYLE["font.family"]])
            return {"text.usetex": False, "font.family": list(fonts)}
        scale = self.font_size / STYLE["font.size"]
        faces = [f for f in font_manager.fontManager.ttflist if f.name == self.font]
        bold = not faces or any(face.weight in (700, "bold") for face in faces)
        return {
            **STYLE,
            **{key: scale * STYLE[key] for key in _SCALED},
            # The second font is a fallback for missing glyphs.
            "font.family": list(dict.fromkeys([self.font, STYLE["font.family"]])),
            "axes.titleweight": "bold" if bold else "normal",
            "text.hinting": "no_hinting",  # same text width in every format
            "figure.autolayout": False,
            "figure.constrained_layout.use": False,
            "savefig.bbox": "standard",  # "tight" would change the width
        }


def _parse_size(size: Any) -> tuple[float | None, float | None]:
    if size is None:
        return None, None
    width, height = size, None
    if isinstance(size, tuple | list) and len(size) == 2:
        width, height = size
    width = _WIDTHS.get(width, width) if isinstance(width, str) else width
    if isinstance(width, str | tuple | list):
        raise InvalidArgumentError(
            "size: must be 'column', 'page', a width or (width, height), got "
            f"{validate.safe_repr(size)}; give inches, e.g. (3.5, 2.4)"
        )
    why = "give inches, of 25.4 mm or 72 points each"
    validate.number(size=width, at_least=2, at_most=50, why=why)
    if height is not None:
        validate.number(size=height, at_least=1, at_most=50, why=why)
    return width, height


def _resolve_font(font: str | Path) -> str:
    """Return the family name of an installed font or a font file."""
    validate.of_type((str, Path), why="e.g. 'serif' or 'mine.ttf'", font=font)
    manager = font_manager.fontManager
    if isinstance(font, Path) or font.lower().endswith((".ttf", ".otf", ".ttc")):
        path = str(Path(font).expanduser())
        try:
            if all(face.fname != path for face in manager.ttflist):
                manager.addfont(path)
            return str(font_manager.get_font(path).family_name)
        except (OSError, RuntimeError, ValueError) as error:
            raise InputFileError(
                f"font: must be a readable font file, got {validate.safe_repr(path)} "
                f"({validate.strip_control_chars(str(error))}); give a .ttf file, or a "
                "font's name"
            ) from error
    known = {name.lower(): name for name in (*manager.get_font_names(), *_GENERIC)}
    if font.lower() not in known:
        near = difflib.get_close_matches(font.lower(), known, n=1, cutoff=0.7)
        hint = f"did you mean {known[near[0]]!r}? Otherwise " if near else ""
        raise InvalidArgumentError(
            f"font: must be installed, got {validate.safe_repr(font)}; {hint}give the "
            "path of its .ttf file, 'serif', or 'STIXGeneral', which matches Times"
        )
    return known[font.lower()]
