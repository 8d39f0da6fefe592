"""The metric rows of a run from which nothing is to be forgotten."""

import math
from collections.abc import Iterable, Mapping
from typing import Any

from dfl_unlearn.accounting.guarantee_statement import VACUOUS_ABOVE
from dfl_unlearn.engine.sample_privacy import format_epsilon
from dfl_unlearn.evaluation.evaluate_outcome import evaluate
from dfl_unlearn.evaluation.tables.metric_table import NETWORK, ResultsTable
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.apply import unlearn

TRAINING = "training"
"""The ``protocol`` of these rows; their ``request`` is "", and ``world`` ``after``."""
EPSILON = "epsilon-spent"
VACUOUS_TRAINING = f"An ε of training above {VACUOUS_ABOVE} bounds nothing."
_TRAINED = {"protocol": TRAINING, "request": "", "world": "after", "settings": ""}
_UNITS = {
    "test-accuracy": "fraction",
    "cost-payload-bytes": "bytes",
    "cost-simulated-seconds": "seconds",
}


def evaluate_training(run: TrainedRun, metrics: Iterable[str] = ()) -> ResultsTable:
    """Return the test score, the metrics that need no request, the costs and ε."""
    unchanged = unlearn(run, [], "retrain")
    names = dict.fromkeys([f"test-{run.score}", *metrics])
    scores = evaluate(unchanged, (), "before", optional=names)
    totals: dict[str, float | None] = {
        "cost-payload-bytes": run.traffic().bytes[-1:].sum().item(),
        EPSILON: run.privacy.epsilon if run.privacy else None,
    }
    if run.history is not None and run.history.simulated_seconds is not None:
        totals["cost-simulated-seconds"] = run.history.simulated_seconds[-1]
    case = run.folder.name if run.folder else ""
    rows = [{**row, **_TRAINED} for row in scores.rows]
    rows += training_rows(
        totals, case=case, round=run.state.round, seed=run.config.public_seed
    )
    return ResultsTable(rows=tuple(rows))


def training_rows(
    values: Mapping[str, float | None], *, case: str, round: int, seed: int
) -> list[dict[str, Any]]:
    """Return a row of the whole network for each metric that has a value."""
    common = {"case": case, "round": round, "seed": seed, **_TRAINED}
    return [
        {
            **common,
            "peer": NETWORK,
            "hop": NETWORK,
            "set": "test" if metric.startswith("test-") else "",
            "metric": metric,
            "value": float(value),
            "unit": _UNITS.get(metric, ""),
        }
        for metric, value in values.items()
        if value is not None
    ]


def privacy_note(deltas: Iterable[float]) -> str:
    """Return what the epsilons of some trainings mean, given their known deltas."""
    values = [f"{delta:g}" for delta in sorted(set(deltas))]
    where = "the δ of its trainer or privacy budget"
    if len(values) == 1:
        where = f"δ = {values[0]}"
    elif values:
        where += f" ({' or '.join(values)})"
    return (
        f"ε is the differential privacy of each sample in one run, at {where}. It "
        "covers no initial weights, class weights or statistics that came from the "
        "samples."
    )


def describe_privacy(epsilon: float | None) -> str:
    """Return what stands in place of a certificate for training."""
    if epsilon is None or not math.isfinite(epsilon):
        return "not private"
    return f"private, ε = {format_epsilon(epsilon)}"
