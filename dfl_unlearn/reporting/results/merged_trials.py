"""The rows of one setting: its trials, merged over seeds and requests."""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from statistics import fmean

import numpy as np

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn._core.roster import Peer
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.evaluation.tables.before_after_summary import worst_index
from dfl_unlearn.evaluation.tables.metric_table import World
from dfl_unlearn.reporting.results.cell import Cell
from dfl_unlearn.reporting.results.comparison_rows import REFERENCES, Row
from dfl_unlearn.reporting.results.default_attack import CHANCE, suitable_attack
from dfl_unlearn.reporting.results.matching_retraining import (
    Interval,
    match_of,
    signal_metric,
)
from dfl_unlearn.reporting.results.trial import Trial
from dfl_unlearn.unlearning.cost import TIME
from dfl_unlearn.unlearning.summary.forgetting_note import TRIGGER

Run = tuple[int, str]
_PREPARATION = ("cost-gradient-evaluations", "cost-payload-bytes", TIME)


def merge_trials(trials: Sequence[Trial]) -> tuple[Row, ...]:
    """Return the rows of the original and retrained models, then one per method.

    An attack without a retrained model is withheld, unless the user has named it. A
    claim of exactness that the scores contradict is refuted.
    """
    trials = list(map(_as_shown, trials))
    methods = grouped((trial.method, trial) for trial in trials)
    references = (reference_row(trials, world)[0] for world in REFERENCES)
    rows = [row for row in references if row.cells]
    rows += map(_method_row, methods.values())
    return tuple(_judged_rows(rows, [trial for trial in trials if trial.attempt]))


def _as_shown(trial: Trial) -> Trial:
    withheld = trial.lone_attacks.difference(trial.named)
    scores = {
        world: {metric: x for metric, x in own.items() if metric not in withheld}
        for world, own in trial.scores.items()
    }
    attempt = trial.attempt and trial.attempt.judged_by(scores.get("after", {}))
    return replace(trial, scores=scores, attempt=attempt)


def _method_row(trials: Sequence[Trial]) -> Row:
    done = tuple(trial for trial in trials if trial.has_result)
    return Row(
        method=trials[0].method,
        label=trials[0].protocol,
        world="after",
        cells=_cells(map(_scores_and_costs, done)),
        facts=_cells(map(_facts_and_preparation, done)),
        runs=len(done),
        trials=done,
        reason=next((trial.reason for trial in trials if trial.reason), ""),
    )


def reference_row(trials: Sequence[Trial], world: World) -> tuple[Row, set[str]]:
    """Return the original or retrained model's row, and the metrics that it lacks.

    Every protocol's trial measures that model again. A metric may depend on the
    protocol, since U-LiRA's shadow models unlearn with it, and then has no value here.
    """
    runs = grouped((t.run, t) for t in trials if t.has_result and not t.is_training)
    measured = [
        _by_metric(trial.scores.get(world, {}) for trial in run)
        for run in runs.values()
    ]
    dependent = {m for run in measured for m in run if not _all_agree(run[m])}
    shared = [{m: min(run[m]) for m in run if m not in dependent} for run in measured]
    row = Row(
        method=REFERENCES[world],
        world=world,
        cells=_cells(shared),
        facts=_cells(run[0].facts for run in runs.values()),
        runs=len(runs),
        trials=tuple(run[0] for run in runs.values()),
    )
    return row, dependent


def values_by_run(row: Row, metric: str, *, worst: bool) -> dict[Run, float]:
    """Return each run's finite value of a metric: the network's or the worst peer's."""
    values = {t.run: _value(t, row.world, metric, worst=worst) for t in row.trials}
    is_shown = metric in row.cells
    return {run: x for run, x in values.items() if is_shown and math.isfinite(x)}


def _value(trial: Trial, world: World, metric: str, *, worst: bool) -> float:
    scores = (
        _scores_and_costs(trial) if world == "after" else trial.scores.get(world, {})
    )
    value, own = scores.get(metric, math.nan), trial.measurements.get((world, metric))
    if not worst or own is None or math.isnan(value):
        return value
    # Without the retrained values, it is the peer that remembers most, in every row.
    unpaired = np.full(len(own.values), np.nan)
    place = worst_index(own.values, unpaired, metric, own.set, own.unit)
    return value if place is None else float(own.values[place])


def at_the_worst_peer(row: Row) -> Row:
    """Return a row with each run's worst peer, and without what only the means have."""
    if any(trial.stream for trial in row.trials):
        raise InvalidArgumentError(
            "peers: must be 'mean' for a stream, got 'worst'; it keeps only the means "
            "over the peers, so compare the protocols on a single request"
        )
    of_the_network = {
        metric
        for trial in row.trials
        for (_, metric), own in trial.measurements.items()
        if not own.positions and not metric.startswith("cost-")
    }
    cells = {
        metric: Cell.of(
            [_value(t, row.world, metric, worst=True) for t in row.trials], metric
        )
        for metric in row.cells
        if metric != CHANCE and metric not in of_the_network
    }
    return replace(row, cells=cells, match=None)


def with_intervals(row: Row, *, worst: bool) -> Row:
    """Return a row with half of each 95 % interval in place of the deviation."""
    cells = {}
    for metric, cell in row.cells.items():
        radius = math.nan
        if cell.spread is not None:
            seeds = means_by_seed(values_by_run(row, metric, worst=worst))
            radius = Interval.of(seeds, level=0.95).radius if cell.std else 0.0
            radius = radius if len(seeds) > 1 else math.nan
        cells[metric] = replace(cell, std=radius)
    return replace(row, cells=cells)


def means_by_seed(values: Mapping[Run, float]) -> list[float]:
    """Return one value per seed, since its requests share one training."""
    seeds = grouped((seed, value) for (seed, _), value in values.items())
    return list(map(fmean, seeds.values()))


def cells_by_peer(row: Row) -> list[tuple[Peer, dict[str, Cell]]]:
    """Return each peer's name and its own cells of a row, over the runs it was in."""
    runs: dict[tuple[int, Peer], dict[int, dict[str, float]]] = {}
    for number, trial in enumerate(row.trials):
        for metric in row.cells.keys() & trial.scores.get(row.world, {}):
            own = trial.measurements[row.world, metric]
            for k, value in enumerate(own.values.tolist()):
                peer = own.positions[k], own.peer(k)
                runs.setdefault(peer, {}).setdefault(number, {})[metric] = value
    order = sorted(runs, key=lambda peer: peer[0])
    return [(peer[1], _cells(runs[peer].values())) for peer in order]


def hops_by_peer(row: Row) -> dict[Peer, int]:
    """Return each peer's distance from the owners, if all runs of a row agree on it."""
    hops = grouped(
        (own.peer(k), hop)
        for trial in row.trials
        for own in {tuple(x.hops): x for x in trial.measurements.values()}.values()
        for k, hop in enumerate(own.hops)
    )
    return {peer: own[0] for peer, own in hops.items() if min(own) == max(own) >= 0}


def cells_by_hop(row: Row, metric: str) -> dict[int, Cell]:
    """Return the cell over the seeds of a metric's mean at each distance."""
    values = grouped(
        ((hop, trial.seed), value)
        for trial in row.trials
        if (own := trial.measurements.get((row.world, metric))) and own.hops
        for hop, value in zip(own.hops, own.values.tolist(), strict=True)
        if hop >= 0
    )
    means = grouped((hop, float(np.mean(x))) for (hop, _), x in sorted(values.items()))
    return {hop: Cell.of(seeds) for hop, seeds in means.items()}


def cells_by_round(row: Row, metric: str) -> dict[int, Cell]:
    """Return a metric after each recovery round; a shorter run keeps its last."""
    curves = [
        (curve.rounds, series[metric])
        for trial in row.trials
        if (curve := trial.recovery) and metric in (series := curve.by_metric())
    ]
    rounds = sorted({t for at, _ in curves for t in at.tolist()})
    runs = [np.interp(rounds, *curve).tolist() for curve in curves]
    return dict(zip(rounds, map(Cell.of, zip(*runs, strict=True)), strict=True))


def without_repeated_reference(rows: Sequence[Row]) -> tuple[Row, ...]:
    """Drop the retrained reference if a retraining protocol has the same result."""
    return tuple(
        row
        for row in rows
        if row.world != "reference" or not any(_repeats(one, row) for one in rows)
    )


def _repeats(row: Row, reference: Row) -> bool:
    is_same_model = row.is_retraining
    outcome = row.outcome
    if outcome and outcome.reference and outcome.protocol_name == "fast-retrain":
        # Another solver may reach the same scores with another model.
        is_same_model = outcome.state.params.equal(outcome.reference.state.params)
    elif outcome:
        is_same_model = outcome.protocol_name == "retrain"
    # In their representations, NaN equals NaN.
    return is_same_model and all(
        repr(row.cells.get(metric)) == repr(cell)
        for metric, cell in reference.cells.items()
    )


def _judged_rows(rows: Sequence[Row], done: Sequence[Trial]) -> Iterator[Row]:
    """Give the rows their attack and, with several seeds and a signal, their match."""
    requests = {trial.run: trial.scores for trial in done}
    signal = signal_metric(list(requests.values()))
    attack = suitable_attack(done[0].kind if done else "", poisoned=signal == TRIGGER)
    replicated = len({trial.seed for trial in done}) > 1
    for row in rows:
        match = None
        if signal and replicated and row.trials and row.world != "reference":
            scores = ((trial.seed, trial.scores) for trial in row.trials)
            match = match_of(scores, signal, row.world)
            match = match._replace(complete=not row.reason, exact=row.is_exact)
        yield replace(row, attack=attack, match=match)


def _scores_and_costs(trial: Trial) -> dict[str, float]:
    cost = trial.attempt.cost if trial.attempt else None
    return {**(cost.columns() if cost else {}), **trial.scores.get("after", {})}


def _facts_and_preparation(trial: Trial) -> dict[str, float]:
    facts = dict(trial.facts)
    if trial.attempt and trial.attempt.preparation:
        spent = trial.attempt.preparation.columns()
        facts |= {x.replace("cost-", "preparation-"): spent[x] for x in _PREPARATION}
    return facts


def _cells(runs: Iterable[Mapping[str, float]]) -> dict[str, Cell]:
    """Return the cell of each quantity that some run has; its total counts all runs."""
    runs = list(runs)
    return {
        name: Cell.of([run.get(name, math.nan) for run in runs], name)
        for name in _by_metric(runs)
    }


def _all_agree(values: Sequence[float]) -> bool:
    return all(map(math.isnan, values)) or all(
        math.isclose(value, min(values), rel_tol=1e-6, abs_tol=1e-9) for value in values
    )


def _by_metric(runs: Iterable[Mapping[str, float]]) -> dict[str, list[float]]:
    return grouped(item for scores in runs for item in scores.items())
