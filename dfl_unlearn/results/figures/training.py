"""Test score and consensus over the rounds, and after each protocol."""

from dataclasses import dataclass

import numpy as np

from dfl_unlearn.engine.run import History
from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.results.figures.series import (
    PeerRange,
    Series,
    claim_status,
    peer_range,
    peer_values,
    spans_magnitudes,
)
from dfl_unlearn.results.view import ResultsView


@dataclass(frozen=True, kw_only=True)
class Scores:
    """The peers' test score in training, and ``final`` ones if anything was tried."""

    name: str
    fraction: bool
    mean: Series
    worst: Series
    best: Series
    final: tuple[PeerRange, ...]


@dataclass(frozen=True, kw_only=True)
class Consensus:
    """Mean squared distance of the peers to their average.

    Attributes:
        training: Over the rounds.
        after: Claim and point of each outcome.
        distances: Of each outcome, also where the axis has no place for it.
        log_range: Ends of the axis if it is logarithmic, else None.
    """

    training: Series
    after: tuple[tuple[str, Series], ...]
    distances: tuple[float, ...]
    log_range: tuple[float, float] | None


def score_curves(view: ResultsView) -> Scores:
    """Return the test score of a run and its outcomes; higher is better."""
    history = _history(view, "accuracy")
    rounds, values = history.rounds, history.accuracy
    return Scores(
        name=view.run.rising_score,
        fraction=view.run.data.num_classes != 0,
        mean=Series("mean over peers", rounds, values.mean(axis=1)),
        worst=Series("worst peer", rounds, values.min(axis=1)),
        best=Series("best peer", rounds, values.max(axis=1)),
        final=_final(view, history) if view.outcomes else (),
    )


def consensus_curve(view: ResultsView) -> Consensus:
    """Return how far apart the peers are, in training and after each protocol."""
    history = _history(view, "consensus")
    distances = tuple(
        o.state.consensus_distance(o.topology.left) for o in view.outcomes
    )
    values = np.append(distances, history.consensus)
    positive = values[np.isfinite(values) & (values > 0)]
    log_range = None
    if spans_magnitudes(positive):
        log_range = (positive.min() / 1.6, positive.max() * 1.6)
        values[values == 0] = np.nan
    after = []
    for k, label in enumerate(view.labels):
        name = f"{label}: 0" if distances[k] == 0 else label
        point = Series(name, history.rounds[-1:], values[[k]])
        after.append((claim_status(view.certificates[k]), point))
    return Consensus(
        training=Series("training", history.rounds, values[len(distances) :]),
        after=tuple(after),
        distances=distances,
        log_range=log_range,
    )


def _history(view: ResultsView, figure: str) -> History:
    history = view.run.history
    if history is None or not len(history.rounds):
        raise MissingInputError(
            f"{figure}: needs the run's history over the rounds, got none; train with "
            "simulate(...)"
        )
    return history


def _final(view: ResultsView, history: History) -> tuple[PeerRange, ...]:
    """Return the scores before, after each protocol, and retrained per request."""
    metric = f"test-{view.run.score}"
    sign = 1.0 if view.run.score == "accuracy" else -1.0
    ranges = [peer_range("before", "", history.accuracy[-1])]
    retrained: dict[str, PeerRange] = {}
    for k, outcome in enumerate(view.outcomes):
        if view.tables[k].filter(metric=metric, world="after").rows:
            values = sign * peer_values(view.tables[k], metric, "after")
            claim = claim_status(outcome.certificate)
            ranges.append(peer_range(view.labels[k], claim, values))
        if outcome.reference is not None and outcome.reference.history:
            name = f"retrained {view.asked[k]}".rstrip()
            last = outcome.reference.history.accuracy[-1]
            retrained.setdefault(name, peer_range(name, "", last))
    if all(outcome.protocol_name != "retrain" for outcome in view.outcomes):
        ranges += retrained.values()
    return tuple(ranges)
