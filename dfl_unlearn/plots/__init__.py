"""Matplotlib figures of runs, outcomes and sweeps.

A registered plot is a function ``(view, figure) -> None`` that fills an empty figure
and may set its size. It raises ``MissingInputError`` if the view lacks its data.
"""

import io
import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Protocol

from dfl_unlearn._base import validate
from dfl_unlearn._files.files import write_file, writing
from dfl_unlearn.errors import InvalidArgumentError, MissingInputError
from dfl_unlearn.registry import Registry

if TYPE_CHECKING:
    from matplotlib.figure import Figure

    from dfl_unlearn.plots.paper.figure import PaperFigure
    from dfl_unlearn.plots.paper.sheet import Sheet
    from dfl_unlearn.results.view import ResultsView
    from dfl_unlearn.topology.positions import Positions

_LOG = logging.getLogger(__name__)
DPI = 150

Width = Literal["column", "page"] | float
Size = Width | tuple[Width, float]
Format = Literal["png", "svg", "pdf"]
FORMATS: tuple[Format, ...] = ("png", "svg", "pdf")
# Omit dates and program names so that equal figures give identical files.
_STAMPS: dict[Format, dict[str, None]] = {
    "png": {"Software": None},
    "svg": {"Date": None},
    "pdf": {"CreationDate": None, "Creator": None, "Producer": None},
}


class Plot(Protocol):
    """Signature of a registered plot function."""

    def __call__(self, view: "ResultsView", figure: "Figure") -> None:
        """Fill the empty ``figure`` from ``view``."""
        ...


plots: Registry[Plot] = Registry("plots", packages=("dfl_unlearn.plots",))


def plot(
    source: Any,
    name: str | None = None,
    *,
    size: Size | None = None,
    font: str | Path | None = None,
    font_size: float | None = None,
    title: str | None = None,
    peer: int | str | None = None,
    positions: "Positions | None" = None,
    **options: Any,
) -> "PaperFigure":
    """Draw a figure of a run or a sweep at its final print size.

    Args:
        source: A run, one or more outcomes, a comparison, a view, a sweep, or the
            folder of a run or sweep. ``accuracy-bytes`` also accepts several runs or
            run folders, as a list or a dictionary keyed by label.
        name: For a run: ``comparison``, ``topology``, ``influence-hops``,
            ``influence-heatmap``, ``influence-front``, ``accuracy``, ``consensus``,
            ``accuracy-bytes``, ``methods``, ``dilution``, or a custom registered plot.
            For a sweep: ``lines``, ``heat``, ``privacy-utility`` or
            ``front-against-gap``. None selects the first that the source supports.
        size: ``"column"`` (3.3 inches wide), ``"page"`` (6.9), a width in inches, or
            (width, height). Without a height, it is fitted to the content. None uses
            the plot's default size for screens.
        font: The name of an installed font, ``"serif"``, or the path of a font file.
        font_size: Size of the axis labels in points; other text scales with it. None is
            9, or 8 for widths below 5 inches.
        title: Replaces the figure's title; ``""`` omits it.
        peer: Number or name of the peer whose influence is shown; None is the
            requester, or peer 0 for a run without outcomes.
        positions: Mapping from node to (x, y), as returned by NetworkX layouts, or an
            ``(N, 2)`` array; None uses the graph's own positions, if any.
        **options: Plot-specific options: ``rounds`` for ``topology``; ``metric``,
            ``where`` and ``axis`` for ``lines``, or ``axes`` for ``heat``.

    Returns:
        A Matplotlib figure with the additional methods ``save(path)`` and ``frame()``.

    Example:
        >>> from dfl_unlearn import PeerData, plot, simulate
        >>> data = PeerData.load("digits", peers=4)
        >>> run = simulate("ring", data, "logistic", rounds=2)
        >>> plot(run, "accuracy", size="column").save("accuracy.pdf").name
        'accuracy.pdf'
    """
    from dfl_unlearn.plots.paper.sheet import Sheet
    from dfl_unlearn.plots.sources import painter

    sheet = Sheet.of(size, font=font, font_size=font_size, title=title)
    fill = painter(source, name, peer=peer, positions=positions, options=options)
    return filled(fill, sheet)


def draw(name: str, view: "ResultsView") -> "PaperFigure":
    """Draw one registered plot.

    Args:
        name: A registered name, e.g. ``"topology"``.
        view: The results to draw.

    Returns:
        The figure, not attached to any window.
    """
    entry = plots.get(name)
    return filled(lambda figure: entry(view, figure))


def filled(
    fill: Callable[["Figure"], None], sheet: "Sheet | None" = None
) -> "PaperFigure":
    """Create a figure in the package's style and fill it.

    Args:
        fill: Draws into the empty figure.
        sheet: Size and font; None lets ``fill`` set the size.

    Returns:
        The figure, not attached to any window.
    """
    from matplotlib import rc_context

    from dfl_unlearn.plots.paper.figure import PaperFigure, heading
    from dfl_unlearn.plots.paper.sheet import Sheet

    sheet = sheet or Sheet()
    with rc_context(sheet.style):
        figure = PaperFigure(sheet)
        fill(figure)
        width, height = figure.get_size_inches()  # a plot may have set its own
        figure.set_size_inches(sheet.width or width, sheet.height or height)
        if not figure.get_suptitle():
            heading(figure, "")
    return figure


def render(figure: "Figure", format: Format = "png", dpi: int = DPI) -> bytes:
    """Render a figure to bytes; equal figures give identical bytes.

    Args:
        figure: The figure.
        format: ``png``, ``svg`` or ``pdf``. The last two are vector formats; a PDF
            embeds its fonts as TrueType, as publishers require.
        dpi: Dots per inch of a PNG.

    Returns:
        The file's content.
    """
    from matplotlib import rc_context

    from dfl_unlearn.plots.paper.figure import sheet_of
    from dfl_unlearn.plots.paper.layout import laid_out

    buffer = io.BytesIO()
    with rc_context(sheet_of(figure).style), laid_out(figure):
        figure.savefig(buffer, format=format, dpi=dpi, metadata=_STAMPS[format])
    return buffer.getvalue()


def save_figures(
    view: "ResultsView",
    folder: str | Path,
    names: Sequence[str] | Literal["all"] = "all",
    formats: Sequence[Format] = ("png",),
) -> tuple[Path, ...]:
    """Draw figures and save them in a folder as ``<name>.<format>``.

    Args:
        view: The results to draw.
        folder: Output folder; created if missing.
        names: Registered names; ``"all"`` skips plots whose input is missing.
        formats: Any of ``png`` (150 dpi), ``svg`` and ``pdf``.

    Returns:
        The files, in the order of ``names``.

    Raises:
        InvalidArgumentError: If ``names`` is a string other than ``"all"``.
        MissingInputError: If the view lacks the data for a named plot.

    Example:
        >>> from dfl_unlearn import PeerData, ResultsView, save_figures, simulate
        >>> data = PeerData.load("digits", peers=4)
        >>> view = ResultsView.of(simulate("ring", data, "logistic", rounds=2))
        >>> [path.name for path in save_figures(view, "figures", ["accuracy"])]
        ['accuracy.png']
    """
    if isinstance(names, str) and names != "all":
        raise InvalidArgumentError(
            f"names: must be a list of plots or 'all', got {validate.show(names)}; "
            f"give [{names!r}]"
        )
    for format in formats:
        validate.one_of(FORMATS, format=format)
    folder = Path(folder)
    with writing(folder):
        folder.mkdir(parents=True, exist_ok=True)
    written = []
    for name in plots.names() if names == "all" else names:
        try:
            figure = draw(name, view)
        except MissingInputError as error:
            if names != "all":
                raise
            _LOG.info("%s: skipped, %s", name, error)
            continue
        for format in formats:
            path = folder / f"{name}.{format}"
            write_file(path, render(figure, format))
            written.append(path)
    return tuple(written)
