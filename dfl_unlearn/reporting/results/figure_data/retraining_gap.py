"""Figure data on each protocol's gap to the retrained model."""

from dataclasses import dataclass

import numpy as np

from dfl_unlearn.reporting.results.figure_data.curve_helpers import (
    PeerRange,
    metric_per_peer,
    value_range_over_peers,
)
from dfl_unlearn.reporting.results.run_view import ResultsView


@dataclass(frozen=True, kw_only=True)
class RetrainingGaps:
    """Per-peer difference between each outcome's metric and the retrained model's.

    Attributes:
        metric: The metric's name.
        percent: Whether values are in percent.
        compared: False without a retrained model; gaps are then the metric itself.
        gaps: One per outcome; NaN where it was not measured.
        scores: The metric itself, mean over the peers, one per outcome.
    """

    metric: str
    percent: bool
    compared: bool
    gaps: tuple[PeerRange, ...]
    scores: tuple[float, ...]

    @property
    def unit(self) -> str:
        """The unit of the gaps, or ""."""
        if self.compared:
            score = self.metric.partition("-")[2]
            word = {"accuracy": "points", "mse": "error"}.get(score, score)
            return f"{word} above retrained"
        return "percent" if self.percent else ""


def retraining_gaps(view: ResultsView, rows: str) -> RetrainingGaps:
    """Return the gaps in the run's metric on the ``test`` or the ``forget`` set."""
    metric, percent = f"{rows}-{view.run.score}", view.run.score == "accuracy"
    scale = 100.0 if percent else 1.0
    tables = view.measured((metric,))
    references = [scale * metric_per_peer(t, metric, "reference") for t in tables]
    compared = any(reference.size for reference in references)
    gaps, scores = [], []
    claims = view.guarantees
    for k, reference in enumerate(references):
        values = scale * metric_per_peer(tables[k], metric, "after")
        scores.append(float(values.mean()) if values.size else np.nan)
        if compared:
            values = values - reference if values.size == reference.size else values[:0]
        gaps.append(value_range_over_peers(view.labels[k], claims[k], values))
    return RetrainingGaps(
        metric=metric,
        percent=percent,
        compared=compared,
        gaps=tuple(gaps),
        scores=tuple(scores),
    )
