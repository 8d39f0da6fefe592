"""Figure data on test metric and consensus, during training and after unlearning."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass

import numpy as np

from dfl_unlearn.engine.config import trainers
from dfl_unlearn.engine.rounds.evaluation_and_run_digest import History
from dfl_unlearn.engine.trained_run import TrainedRun, describe_curve_test_samples
from dfl_unlearn.errors import InvalidArgumentError, MissingInputError
from dfl_unlearn.reporting.results.figure_data.curve_helpers import (
    PeerRange,
    Series,
    certificate_status,
    metric_per_peer,
    suits_log_axis,
    value_range_over_peers,
)
from dfl_unlearn.reporting.results.run_view import ResultsView


@dataclass(frozen=True, kw_only=True)
class ScoreCurves:
    """The peers' test metric during training, and ``final`` values of any outcomes."""

    name: str
    fraction: bool
    mean: Series
    worst: Series
    best: Series
    final: tuple[PeerRange, ...]
    sampled: str = ""  # describes the test subsample used in training, if any


@dataclass(frozen=True, kw_only=True)
class ConsensusCurve:
    """Mean squared distance of the peers' models from their average.

    Attributes:
        training: The distance by round.
        after: Certificate status and point of each outcome.
        distances: Each outcome's distance, even if the axis cannot show it.
        log_range: Axis limits if the axis is logarithmic, else None.
    """

    training: Series
    after: tuple[tuple[str, Series], ...]
    distances: tuple[float, ...]
    log_range: tuple[float, float] | None


def score_curves_on_test_set(view: ResultsView) -> ScoreCurves:
    """Return the test score of a run and its outcomes; higher is better."""
    history = _require_history(view.run, "accuracy")
    rounds, values = history.rounds, history.accuracy
    return ScoreCurves(
        name=view.run.rising_score,
        fraction=view.run.score == "accuracy",
        mean=Series("mean over peers", rounds, values.mean(axis=1)),
        worst=Series("worst peer", rounds, values.min(axis=1)),
        best=Series("best peer", rounds, values.max(axis=1)),
        final=_final_scores(view, history) if view.outcomes else (),
        sampled=describe_curve_test_samples(view.run),
    )


def consensus_distance_curve(view: ResultsView) -> ConsensusCurve:
    """Return the consensus distance during training and after each protocol."""
    history = _require_history(view.run, "consensus")
    distances = tuple(
        o.state.consensus_distance(o.topology.left) for o in view.outcomes
    )
    values = np.append(distances, history.consensus)
    positive = values[np.isfinite(values) & (values > 0)]
    log_range = None
    if suits_log_axis(positive):
        log_range = (positive.min() / 1.6, positive.max() * 1.6)
        values[values == 0] = np.nan
    after = []
    for k, label in enumerate(view.labels):
        name = f"{label}: 0" if distances[k] == 0 else label
        point = Series(name, history.rounds[-1:], values[[k]])
        after.append((certificate_status(view.certificates[k]), point))
    return ConsensusCurve(
        training=Series("training", history.rounds, values[len(distances) :]),
        after=tuple(after),
        distances=distances,
        log_range=log_range,
    )


def _check_same_score(runs: Mapping[str, TrainedRun]) -> None:
    scores = sorted({run.rising_score for run in runs.values()})
    if len(scores) != 1:
        raise InvalidArgumentError(
            "source: must be runs with the same test metric, got "
            f"{' and '.join(scores) or 'no run'}; draw a figure for each task"
        )


def score_vs_rounds_curves(runs: Mapping[str, TrainedRun]) -> tuple[Series, ...]:
    """Return each run's mean test score by round."""
    _check_same_score(runs)
    histories = {name: _require_history(run, "accuracy") for name, run in runs.items()}
    return tuple(
        Series(name, history.rounds, history.accuracy.mean(axis=1))
        for name, history in histories.items()
    )


def score_vs_bytes_curves(runs: Mapping[str, TrainedRun]) -> tuple[Series, ...]:
    """Return each run's mean test score against the bytes that all its peers sent."""
    _check_same_score(runs)
    curves = []
    for name, run in runs.items():
        history = _require_history(run, "accuracy-bytes")
        sent = np.append(0, run.traffic().bytes)
        known = history.rounds < len(sent)
        mean = history.accuracy[known].mean(axis=1)
        curves.append(Series(name, sent[history.rounds[known]], mean))
    return tuple(curves)


def label_by_trainer(runs: Sequence[TrainedRun]) -> dict[str, TrainedRun]:
    """Label runs by trainer and non-default settings, numbering duplicates."""
    names = []
    for run in runs:
        trainer: object = run.config.trainer
        words = [trainers.find(trainer) or type(trainer).__name__]
        for field in fields(trainer) if is_dataclass(trainer) else ():
            value = getattr(trainer, field.name)
            if isinstance(value, str | int | float) and value != field.default:
                words.append(
                    value if isinstance(value, str) else f"{field.name} {value}"
                )
        names.append(", ".join(words))
    return {
        name if names.count(name) == 1 else f"{name} (run {k + 1})": runs[k]
        for k, name in enumerate(names)
    }


def _require_history(run: TrainedRun, figure: str) -> History:
    history = run.history
    if history is None or not len(history.rounds):
        raise MissingInputError(
            f"{figure}: needs the run's training history, got none; train with "
            "simulate(...)"
        )
    return history


def _final_scores(view: ResultsView, history: History) -> tuple[PeerRange, ...]:
    """Return the scores before, after each protocol, and retrained per request."""
    metric = f"test-{view.run.score}"
    sign = -1.0 if view.run.score in ("mse", "loss") else 1.0
    before = value_range_over_peers("before", "", history.accuracy[-1])
    ranges = [before] if view.run.history_is_current else []
    retrained: dict[str, PeerRange] = {}
    tables = view.measured((metric,))
    for k, outcome in enumerate(view.outcomes):
        if tables[k].filter(metric=metric, world="after").rows:
            values = sign * metric_per_peer(tables[k], metric, "after")
            claim = certificate_status(outcome.certificate)
            ranges.append(value_range_over_peers(view.labels[k], claim, values))
        if outcome.reference is not None and outcome.reference.history:
            name = f"retrained {view.asked[k]}".rstrip()
            last = outcome.reference.history.final.accuracy[-1]
            last = np.delete(last, list(outcome.departed))
            retrained.setdefault(name, value_range_over_peers(name, "", last))
    if all(outcome.protocol_name != "retrain" for outcome in view.outcomes):
        ranges += retrained.values()
    return tuple(ranges)
