"""Privacy-utility figure of a sweep."""

from matplotlib.figure import Figure

from dfl_unlearn._core.wording import capitalized
from dfl_unlearn.errors import InvalidArgumentError, MissingInputError
from dfl_unlearn.reporting.figure_data.sweep_data import UTILITY, SweepLines
from dfl_unlearn.reporting.figure_data.sweep_metric_curves import (
    flat_line_notes,
    varied_along,
)
from dfl_unlearn.reporting.figure_data.sweep_privacy_utility import (
    MOST_PANELS,
    epsilon_scale,
    overlay_setting,
    panels_with_epsilon,
    utility_vs_epsilon_panels,
)
from dfl_unlearn.reporting.plots._style import TWO_COLUMNS
from dfl_unlearn.reporting.plots.paper.figure import add_caption
from dfl_unlearn.reporting.plots.sweeps.curve_panels import draw_curve_panels
from dfl_unlearn.reporting.results.comparison_rows import metric_words
from dfl_unlearn.reporting.results.sweep_filters import Where, overlay_column
from dfl_unlearn.reporting.results.sweep_view import SweepView


def privacy_utility(
    view: SweepView,
    figure: Figure,
    *,
    where: Where = None,
    overlay: str | None = None,
    bands: bool = False,
) -> None:
    """Draw test accuracy (or MSE, or loss) against epsilon for each protocol.

    Epsilon is the largest over the seeds' certificates, or that of private training if
    the sweep varies it. Heuristic results are drawn hollow at their nominal epsilon; a
    protocol without an epsilon is a dotted horizontal line. Any other setting that
    changes the results gets one panel per value, each with its own original and
    retrained accuracy, and no line joins points that differ in one. If no setting
    states epsilon or the noise, curves follow the first that changes epsilon, such as
    the rounds. ``overlay`` and ``bands`` are as for ``axis_lines``. The caption
    gives the noise of a line that is flat.

    Raises:
        InvalidArgumentError: If ``overlay`` is no axis, or has more than six values.
        MissingInputError: If no setting of the sweep has two values of epsilon.
    """
    sweep = SweepLines(view, where, [overlay_column(view, overlay)])
    overlay = None if overlay is None else overlay_setting(sweep, overlay)
    measured = utility_vs_epsilon_panels(sweep, overlay)
    if not measured:
        raise MissingInputError(
            f"sweep: needs one of the metrics {' and '.join(UTILITY)}, got no value "
            "from a complete case; run the sweep, or add one of these metrics"
        )
    panels = panels_with_epsilon(measured)
    if not panels:
        raise MissingInputError(
            "privacy-utility: needs outcomes with at least two values of epsilon, got "
            f"{max(len(p.epsilons) for p in measured)}; sweep over the epsilon of a "
            "protocol or of private training"
        )
    if overlay and overlay not in panels[0].setting:
        raise InvalidArgumentError(
            f"where: must leave at most {MOST_PANELS} settings for an overlay, got "
            "more; select fewer"
        )
    scale = epsilon_scale(panels)
    draw_curve_panels(
        figure,
        sweep,
        panels,
        scale,
        overlay=overlay,
        bands=bands,
        usual_width=TWO_COLUMNS,
        most_panels=MOST_PANELS,
    )
    score = capitalized(metric_words(panels[0].first.metric))
    shown = f"{score} against the {scale.name}."
    results = (own for panel in panels for own in panel.lines_by_protocol.values())
    curves = [
        x for own in results if (x := [p for p in own if p.claim.plottable_epsilon])
    ]
    add_caption(figure, shown, varied_along(sweep, curves), *flat_line_notes(curves))
    add_caption(figure, *sweep.caveats(sweep.utility))
