"""A Matplotlib figure that retains its size, its font and its underlying data.

Plot functions may receive any figure, so they use the functions below for access.
``filled`` creates a figure in the package's style; ``render`` converts it to bytes.
"""

import io
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import singledispatch
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import numpy as np
from matplotlib import rc_context, rcParams
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.backend_bases import RendererBase
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.atomic_write import make_folder, write_file
from dfl_unlearn.accounting.guarantee_statement import GuaranteeStatement
from dfl_unlearn.errors import InvalidArgumentError, MissingInputError
from dfl_unlearn.evaluation.tables.metric_table import escape_formula
from dfl_unlearn.reporting.plots._style import STYLE, WIDTH
from dfl_unlearn.reporting.plots.formats import DPI, FORMATS, Format
from dfl_unlearn.reporting.plots.paper.hidden_lines import reveal_hidden_lines
from dfl_unlearn.reporting.plots.paper.layout import (
    FittingLayout,
    all_texts,
    clipped_or_overlapping_labels,
    frozen_layout,
)
from dfl_unlearn.reporting.plots.paper.missing_glyphs import reporting_missing_glyphs
from dfl_unlearn.reporting.plots.paper.size_and_font import NARROW, FigureSpec
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    scale_length_to_font,
    small_font_size,
    text_height,
    text_width,
    wrap_label,
    wrap_to_width,
)
from dfl_unlearn.simulation.folder.stale_runs import check_destination
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.summary.printed_names import with_method_names

if TYPE_CHECKING:
    import pandas as pd


_LOG = logging.getLogger(__name__)
MARGIN = 0.06
"""Margin between a figure's edge and its content, in inches."""
_PAGE = 9.25  # inches of text on a page

Rows = Iterable[Mapping[str, Any]]
# Omit dates and program names so that equal figures give identical files.
_SAVE_OPTIONS: dict[Format, dict[str, Any]] = {
    # Level 3 takes under half the time of the default, for files 8 % larger.
    "png": {"metadata": {"Software": None}, "pil_kwargs": {"compress_level": 3}},
    "svg": {"metadata": {"Date": None}},
    "pdf": {"metadata": {"CreationDate": None, "Creator": None, "Producer": None}},
}
_VECTOR_STYLE: Any = {key: STYLE[key] for key in ("svg.hashsalt", "pdf.fonttype")}


class PaperFigure(Figure):
    """The Matplotlib figure that ``plot`` returns, with ``save`` and ``frame``.

    In the frame of ``unlearning``, a departed peer's value is NaN. In that of
    ``privacy-utility``, ``drawn_at`` is the plotted ε, and ``epsilon`` is empty unless
    it is guaranteed. A sweep's frame has ``retrained`` even where the equal curve of
    ``retrain`` hides it.

    Attributes:
        caption: What the figure shows and its caveats, for the text below it.

    Example:
        >>> from dfl_unlearn import PeerData, plot, simulate
        >>> data = PeerData.load("digits", peers=4)
        >>> figure = plot(simulate("ring", data, "logistic", rounds=2), "consensus")
        >>> list(figure.frame().columns)
        ['claim', 'series', 'round', 'distance', 'guarantee']
    """

    def __init__(self, sheet: FigureSpec) -> None:
        """Create an empty figure that is not attached to any window."""
        super().__init__(layout=FittingLayout(), dpi=DPI)
        FigureCanvasAgg(self)
        self.sheet = sheet
        self.runs: list[TrainedRun] = []  # whose erasure a saved file must not undo
        self.rows: Callable[[], Rows] | None = None
        self.caption = ""
        if sheet.width:
            resize(self, sheet.width, 0.75 * min(sheet.width, NARROW))

    def frame(self) -> "pd.DataFrame":
        """Return the plotted data, unrounded, with one row per point.

        Where ``claim`` has a certificate's status, ``guarantee`` has the words of the
        legend, which also say if the claim is refuted, has ended or is limited.

        Raises:
            MissingInputError: If the plot function did not call ``keep_rows``.
        """
        import pandas as pd

        if self.rows is None:
            raise MissingInputError(
                "frame: needs the data of the plot, got none; in the function that "
                "draws it, call keep_rows(figure, lambda: [{'x': ..., 'y': ...}, ...])"
            )
        frame = pd.DataFrame(list(self.rows()))
        claims = list(frame.get("claim", ()))
        if any(isinstance(one, GuaranteeStatement) for one in claims):
            frame["claim"] = [one.status for one in claims]
            frame["guarantee"] = list(map(str, claims))
        return frame

    def save(self, path: str | Path, *, dpi: int = 300) -> Path:
        """Save the figure atomically, at exactly its size, or save its data.

        Logs a warning if labels are clipped or overlap at that size.

        Args:
            path: A ``.pdf``, ``.svg`` or ``.png`` file; its folder is created. A
                ``.csv`` file gets ``frame()``, with an apostrophe before any text that
                a spreadsheet would evaluate.
            dpi: Resolution of a PNG, and of rasterized heat maps in the other formats.

        Returns:
            The path.

        Raises:
            InvalidArgumentError: If the path has another suffix.
        """
        return save_figure(self, path, dpi=dpi)

    def draw(self, renderer: RendererBase) -> None:
        """Draw in the figure's style, since ticks are created while drawing."""
        with rc_context(self.sheet.style):
            super().draw(renderer)

    def savefig(self, fname: Any, **options: Any) -> None:
        """Save as Matplotlib does, in the figure's own style."""
        with rc_context(self.sheet.style):
            super().savefig(fname, **options)

    def _repr_png_(self) -> bytes:
        """Return a PNG for notebooks."""
        return render(self)


def save_figure(figure: Figure, path: str | Path, *, dpi: int = 300) -> Path:
    """Save any figure as ``PaperFigure.save`` does."""
    validate.of_type((str, Path), path=path)
    validate.integer(dpi=dpi, at_least=30, at_most=1200)
    path = Path(path)
    for run in figure.runs if isinstance(figure, PaperFigure) else ():
        check_destination(run, path)
    format = cast(Format, path.suffix.lower()[1:])
    if format in FORMATS:
        data = render(figure, format, dpi)
    elif path.suffix.lower() == ".csv" and isinstance(figure, PaperFigure):
        frame = figure.frame().astype(object).rename(columns=_escape_formula_if_text)
        frame[:] = np.frompyfunc(_escape_formula_if_text, 1, 1)(frame.to_numpy())
        data = frame.to_csv(index=False, lineterminator="\n").encode()
    else:
        raise InvalidArgumentError(
            "path: must end in .pdf, .svg, .png or, without ax=, .csv, got "
            f"{validate.safe_repr(path.name)}; animate() writes .gif and .mp4"
        )
    make_folder(path.parent)
    write_file(path, data)
    if format not in FORMATS or not isinstance(figure, PaperFigure):
        return path
    if figure.sheet.width and figure.get_figheight() > (figure.sheet.height or _PAGE):
        _LOG.warning(
            "%s: is %.1f inches high, more than a page; show fewer results with "
            "where=, protocols= or metrics=",
            validate.strip_control_chars(path.name),
            figure.get_figheight(),
        )
    figure.draw_without_rendering()  # text is measured where it was last drawn
    if crowded := clipped_or_overlapping_labels(figure):
        _LOG.warning(
            "%s: %d labels are clipped or overlap, e.g. %s; give a larger size "
            "or a smaller font_size, or only a width so that the height is fitted",
            validate.strip_control_chars(path.name),
            len(crowded),
            validate.safe_repr(crowded[0]),
        )
    return path


def _escape_formula_if_text(value: Any) -> Any:
    return escape_formula(value) if isinstance(value, str) else value


def keep_rows(figure: Figure, rows: Callable[[], Rows]) -> None:
    """Attach the plotted data to a figure, for its ``frame()`` method.

    Args:
        figure: The figure passed to a plot function.
        rows: Returns one dictionary per row of the frame; called lazily.

    Example:
        >>> from dfl_unlearn import keep_rows
        >>> def peer_sizes(view, figure):
        ...     sizes = view.run.data.sizes.tolist()
        ...     figure.subplots().plot(sizes)
        ...     keep_rows(figure, lambda: [{"samples": size} for size in sizes])
    """
    if isinstance(figure, PaperFigure):
        figure.rows = rows


def add_caption(figure: Figure, *sentences: str) -> None:
    """Add sentences to a figure's ``caption``, which is not drawn."""
    if isinstance(figure, PaperFigure):
        added = map(_with_full_stop, filter(None, sentences))
        caption = " ".join(filter(None, (figure.caption, *added)))
        figure.caption = with_method_names(caption)


def _with_full_stop(sentence: str) -> str:
    """End a sentence that has no full stop, such as a protocol's refusal."""
    return sentence if sentence.rstrip().endswith((".", "?", "!")) else f"{sentence}."


def requested_size_and_font(figure: Figure) -> FigureSpec:
    """Return the size and font settings requested for a figure."""
    return figure.sheet if isinstance(figure, PaperFigure) else FigureSpec()


def width_and_panel_stacking(
    figure: Figure, usual: float = WIDTH
) -> tuple[float, bool]:
    """Return the figure's width, and whether panels must be stacked vertically."""
    width = requested_size_and_font(figure).width or scale_length_to_font(usual)
    return width, width < scale_length_to_font(NARROW)


def resize(figure: Figure, width: float, height: float) -> None:
    """Set the dimensions of a figure that the user has not fixed."""
    sheet = requested_size_and_font(figure)
    figure.set_size_inches(sheet.width or width, sheet.height or round(height, 2))


def fit_size(
    figure: Figure, narrow_height: float, wide_height: float, usual: float = WIDTH
) -> bool:
    """Give a figure the height that suits its width, and tell if it is narrow."""
    width, narrow = width_and_panel_stacking(figure, usual)
    resize(
        figure, width, scale_length_to_font(narrow_height if narrow else wide_height)
    )
    return narrow


def add_height(figure: Figure, height: float) -> None:
    """Increase a figure's height unless the user has fixed it."""
    resize(figure, figure.get_figwidth(), figure.get_figheight() + height)


@singledispatch
def panel_grid(figure: Figure, count: int, columns: int, **grid: Any) -> list[Axes]:
    """Return ``count`` panels in rows of ``columns``; ``grid`` is for ``subplots``."""
    rows = -(-count // columns)
    panels = list(figure.subplots(rows, columns, squeeze=False, **grid).flat)
    for axes in panels[count:]:
        axes.remove()
    for axes in panels[max(count - columns, 0) : count]:
        axes.tick_params(labelbottom=True)
    return panels[:count]


@singledispatch
def add_title(figure: Figure, text: str) -> float:
    """Add a title (the user's takes precedence) and return the height it adds."""
    asked, width = requested_size_and_font(figure).title, figure.get_figwidth()
    if not (text := text if asked is None else asked):
        return 0.0
    font = FontProperties(
        size=scale_length_to_font(9.5), weight=rcParams["axes.titleweight"]
    )
    text = wrap_label(text, width - 2 * MARGIN, font)
    height = text_height([text], font.get_size()) + 2 * MARGIN
    add_height(figure, height)
    title = figure.suptitle(text, x=MARGIN / width, ha="left", fontproperties=font)
    title.set_y(1 - MARGIN / figure.get_figheight())
    return height


@singledispatch
def legend_below(figure: Figure, keys: Sequence[Artist]) -> None:
    """Add a legend below the figure, in as many columns as fit, and grow it."""
    if not keys:
        return
    em, sample = small_font_size() / 72, 2.4
    width, mark = figure.get_figwidth() - 1.5 * em, (1.5 + sample) * em
    names = [wrap_to_width(str(key.get_label()), width - mark) for key in keys]
    widths = np.array([text_width(name) + mark for name in names])
    heights = np.array([text_height([name]) + 0.2 * em for name in names])
    for lines in range(1, len(keys) + 1):
        count = -(-len(keys) // lines)
        if sum(part.max() for part in np.array_split(widths, count)) <= width:
            break
    figure.legend(
        keys,
        names,
        loc="outside lower left",
        ncols=count,
        fontsize=small_font_size(),
        handlelength=sample,
        handletextpad=0.5,
        columnspacing=1,
        labelspacing=0.35,
        borderpad=0.1,
    )
    add_height(
        figure, max(p.sum() for p in np.array_split(heights, count)) + 2 * MARGIN
    )


def filled(
    fill: Callable[["Figure"], None], sheet: "FigureSpec | None" = None
) -> PaperFigure:
    """Create a windowless figure in the package's style and let ``fill`` draw into it.

    ``sheet`` sets size and font; None lets ``fill`` set the size.
    """
    sheet = sheet or FigureSpec()
    with rc_context(sheet.style), reporting_missing_glyphs() as texts:
        figure = PaperFigure(sheet)
        fill(figure)
        for axes in figure.axes:
            reveal_hidden_lines(axes, axes.lines)
        width, height = figure.get_size_inches()  # a plot may have set its own
        figure.set_size_inches(sheet.width or width, sheet.height or height)
        if not figure.get_suptitle():
            add_title(figure, "")
        texts += (text.get_text() for text in all_texts(figure))
    return figure


def render(figure: "Figure", format: Format = "png", dpi: int = DPI) -> bytes:
    """Render a figure to bytes; equal figures give identical bytes.

    ``dpi`` applies to PNG. SVG and PDF are vector formats; a PDF embeds its fonts as
    TrueType, as publishers require.
    """
    buffer = io.BytesIO()
    own = figure.sheet.style if isinstance(figure, PaperFigure) else _VECTOR_STYLE
    with rc_context(own), frozen_layout(figure):
        figure.savefig(buffer, format=format, dpi=dpi, **_SAVE_OPTIONS[format])
    return buffer.getvalue()
