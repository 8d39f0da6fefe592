"""Short text summaries of runs and their histories."""

from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._base import naming, validate
from dfl_unlearn.data.sample import part_measured
from dfl_unlearn.engine.scoring.estimate import ESTIMATED
from dfl_unlearn.topology.schedules import schedules

if TYPE_CHECKING:
    from dfl_unlearn.engine.run import History, TrainedRun

_MOST = 5
"""Maximum number of earlier requests or departed peers that are listed."""


def run_facts(run: "TrainedRun") -> dict[str, str]:
    """Return one line of sanitized text per part of a run, without running its model.

    Returns:
        The keys ``network``, ``data``, ``model`` and ``training``, plus ``faults``,
        ``forgotten`` and ``folder`` where they apply.
    """
    network, data = run.topology, run.data
    links = "directed edges" if network.directed else "edges"
    count = len(network.members) if network.server else network.graph.number_of_edges()
    rounds = f"{run.state.round} round{'s' * (run.state.round != 1)}"
    facts = {
        "network": f"{network.name or 'custom graph'}, {len(network.members)} peers, "
        f"{count:,} {links}",
        "data": f"{data.name}, {_sizes(data.retained[network.members])}, "
        f"{len(data.test):,} test samples",
        "model": _model(run),
        "training": f"{rounds}, seed {run.config.seed}{_score(run)}",
    }
    if (schedule := run.config.schedule) is not None:
        name = schedules.find(schedule) or type(schedule).__name__
        facts["network"] += f"; trained on the schedule {name}"
    if network.left:
        gone = [naming.called(network.labels, peer) for peer in network.left[:_MOST]]
        more = len(network.left) - _MOST
        facts["network"] += f", after {', '.join(gone)}"
        facts["network"] += f" and {more} more left" if more > 0 else " left"
    if data.classes is not None and not isinstance(data.classes[0], str):
        facts["data"] += (
            f"; classes 0 to {data.num_classes - 1} are the labels "
            f"{validate.show(data.classes)}"
        )
    if run.model.replaced:
        facts["model"] += f", {len(run.model.replaced)} batch normalizations replaced"
    if part := how_scored(run):
        facts["training"] += f", {part}"
    if "faults" in run.info:
        totals = run.info["faults"]["totals"].items()
        facts["faults"] = ", ".join(f"{name} {count}" for name, count in totals)
    if run.carried_out:
        facts["forgotten"] = _forgotten(run)
    if run.folder is not None:
        facts["folder"] = str(run.folder)
    return {key: validate.clean(text) for key, text in facts.items()}


def how_scored(run: "TrainedRun") -> str:
    """Describe the test samples behind the history's scores; empty if all are used."""
    rows = len(run.data.test)
    if few := run.info.get("arithmetic", {}).get(ESTIMATED):
        return f"estimated from {few} of {rows:,} test samples"
    return part_measured(rows, run.data.n, run.config.evaluate_rows)


def history_line(history: "History") -> str:
    """Return the first and last metrics of a history, averaged over peers."""
    if not len(history.rounds):
        return "History(no round was evaluated)"
    parts = [
        f"{name} {_mean(values[0]):.4g} -> {_mean(values[-1]):.4g}"
        for name, values in (
            ("loss", history.loss),
            ("score", history.accuracy),
            ("consensus", history.consensus),
        )
    ]
    rounds = f"rounds {history.rounds[0]} to {history.rounds[-1]}"
    return f"History({rounds}, {len(history.rounds)} evaluated: {', '.join(parts)})"


def _mean(values: NDArray[np.float64]) -> float:
    """Return the mean ignoring NaNs, or NaN if all values are NaN."""
    known = np.asarray(values)[~np.isnan(values)]
    return float(known.mean()) if known.size else float("nan")


def _sizes(rows: NDArray[np.int64]) -> str:
    """Format the total number of samples and the range per peer."""
    low, high = int(rows.min()), int(rows.max())
    each = f"{low:,}" if low == high else f"{low:,} to {high:,}"
    return f"{int(rows.sum()):,} samples ({each} per peer)"


def _model(run: "TrainedRun") -> str:
    recipe = run.model.recipe or {}
    name = str(recipe.get("use", "custom module"))
    words = f"{name}, {run.model.size:,} parameters, {run.model.loss_label} loss"
    if name == "linearized":
        return f"{words}, network: {recipe['network']}"
    if getattr(run.model, "start", None) is not None:
        return f"{words}, user-supplied initial weights"
    return words if run.history is None else f"{words}, random initial weights"


def _score(run: "TrainedRun") -> str:
    """Format the final score: the mean over peers and the worst peer."""
    if run.history is None or not len(run.history.rounds):
        return ""
    last = run.history.accuracy[-1]
    if not np.isfinite(last).all():
        return ""
    members = run.topology.members
    worst = int(members[last[members].argmin()])
    return (
        f": {run.rising_score} {last.mean():.4f}, worst {last[worst]:.4f} at "
        f"{naming.called(run.topology.labels, worst)}"
    )


def _forgotten(run: "TrainedRun") -> str:
    told = [
        f"{sum(past.rows.values()):,} samples ({past.request_id})"
        for past in run.carried_out[:_MOST]
    ]
    more = len(run.carried_out) - _MOST
    return ", ".join(told) + (f" and {more} more requests" if more > 0 else "")
