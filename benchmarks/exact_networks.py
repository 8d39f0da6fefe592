"""Score and costs of default ``fast-retrain`` on twenty networks, against ``retrain``.

Non-IID peers train, and one withdraws its data. Training's learning rate is doubled or
halved while that improves ``retrain`` on a seed of its own. Figures are medians of
three other seeds, and costs in percent of ``retrain``'s. Needs ``DFL_UNLEARN_DATA``.
It writes a table like ``expected/exact_networks.csv``.

    python benchmarks/exact_networks.py                # all tasks, 45 minutes
    python benchmarks/exact_networks.py LSTM table
    python benchmarks/exact_networks.py --cache runs/retrained   # retrain only once
"""

import argparse
import json
import math
import os
import time
from dataclasses import replace
from functools import cache
from pathlib import Path

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np
import pandas as pd
import torch
from tables import write_table
from users_models import TASKS

import dfl_unlearn as dfl
from dfl_unlearn.errors import NumericalError
from dfl_unlearn.models.modules.initialization import use_as_global_rng

TUNING_SEED, SEEDS = 70, (2711, 2712, 2713)
COSTS = {
    "gradients": "gradient_evaluations",
    "bytes": "payload_bytes",
    "simulated time": "simulated_seconds",
}


def peer_data(task, peers, seed):
    """Split each class, or each fifth of a regression's targets, by Dirichlet(0.5)."""
    inputs, labels = task.samples()
    x, y = inputs[: -task.test], labels[: -task.test]
    groups = y
    if y.is_floating_point():
        groups = 5 * y.view(len(y), -1).mean(1).argsort().argsort() // len(y)
    draws, owners = np.random.default_rng(seed), np.empty(len(y), int)
    for group in groups.unique():
        rows = np.flatnonzero(groups == group)
        owners[rows] = draws.choice(peers, len(rows), p=draws.dirichlet([0.5] * peers))
    owners[: 8 * peers] = np.arange(8 * peers) % peers  # no peer is empty
    parts = [(x[owners == i], y[owners == i]) for i in range(peers)]
    return dfl.PeerData.from_tensors(
        parts, test=(inputs[-task.test :], labels[-task.test :])
    )


def planned(task, rate, seed):
    """Return a run with the task's settings, of which one round was trained.

    Neither kind of retraining reads the trained models.
    """
    with use_as_global_rng(torch.Generator().manual_seed(seed)):
        model = task.module()
    if task.loss is not None:
        model = dfl.FlatModel.from_module(model, task.loss)
    if task.network:
        topology = dfl.load_topology(task.network[0], n=task.network[1])
    elif task.server:
        topology = dfl.load_topology("server", n=10)
    else:
        topology = dfl.load_topology("random-regular", n=16, degree=4, seed=seed)
    data = peer_data(task, topology.n, seed)
    local = {"epochs": 1} if task.server else {"steps": 2}
    settings = {"seed": seed, "evaluate_every": 0, "evaluate_rows": 100}
    if task.converging:
        local["lr_steps"] = dfl.converging(
            data, model, rounds=task.rounds
        ).local.lr_steps
        settings["peer_weighting"] = "updates" if task.server else "uniform"
    else:
        local["lr_schedule"] = "cosine"
    steps = dfl.LocalSteps(learning_rate=rate, **local, **task.local)
    config = dfl.SimulationConfig.plain(rounds=1, local=steps, **settings)
    run = dfl.simulate(topology, data, model, config)
    return run.replaced(config=replace(config, rounds=task.rounds))


def measure(run, protocol):
    began = time.process_time()
    outcome = dfl.unlearn(run, dfl.ForgetRequest.whole_peer(3), protocol)
    row = {"CPU time": time.process_time() - began}
    row |= {title: getattr(outcome.cost, name) for title, name in COSTS.items()}
    score = dfl.evaluate(outcome, f"test-{run.score}", "after").rows[0]["value"]
    row["score"] = 100 * score if run.score == "accuracy" else -math.sqrt(score)
    return pd.Series(row)


def retrained(task, rate, seed, folder=None):
    """Return the figures of ``retrain``, or NaN if it diverges; a folder keeps them."""
    file = folder and folder / f"rate {rate:g}, seed {seed}.json"
    if file and file.exists():
        return pd.Series(json.loads(file.read_text()))
    try:
        row = measure(planned(task, rate, seed), "retrain")
    except NumericalError:
        row = pd.Series(math.nan, ["CPU time", *COSTS, "score"])
    if file:
        folder.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(row.to_dict()))
    return row


def tuned_rate(task, folder=None):
    @cache
    def score(rate):
        value = retrained(task, rate, TUNING_SEED, folder)["score"]
        return -math.inf if math.isnan(value) else value

    rate = task.first_rate
    for factor in () if task.converging else (2, 0.5):
        while score(rate * factor) > score(rate):
            rate *= factor
    return rate


def compared(task, rate, seed, folder=None):
    full = retrained(task, rate, seed, folder)
    fast = measure(planned(task, rate, seed), "fast-retrain")
    scores = {"fast-retrain": fast.pop("score"), "retrain": full.pop("score")}
    return {**scores, **100 * fast / full}


def table_row(name, run, medians):
    """Return a task's row; it passes if it is as accurate and costs no more."""
    fast, full = medians["fast-retrain"], medians["retrain"]
    is_accuracy = run.score == "accuracy"
    accurate = fast >= (full - 2 if is_accuracy else 1.1 * full)  # or a negated RMSE
    cheaper = (medians[list(COSTS)] <= 100).all()
    return {
        "task": name,
        "topology": run.topology.name,
        "peers": run.topology.n,
        "rounds": run.config.rounds,
        "samples": len(run.data.store),
        "parameters": run.model.num_parameters,
        "fast-retrain": round(abs(fast), 1 if is_accuracy else 3),
        "retrain": round(abs(full), 1 if is_accuracy else 3),
        **{cost: f"{medians[cost]:.0f}" for cost in (*COSTS, "CPU time")},
        "passes": "yes" if accurate and cheaper else "no",
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tasks", nargs="*", default=TASKS)
    parser.add_argument("--cache", type=Path, help="a folder for retrain's results")
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    options, rows = parser.parse_args(), []
    for name in options.tasks:
        task, folder = TASKS[name], options.cache and options.cache / name
        rate = tuned_rate(task, folder)
        seeds = options.seeds
        table = pd.DataFrame({s: compared(task, rate, s, folder) for s in seeds}).T
        print(f"{name}, learning rate {rate:g}")
        print(table.round(3).to_string(), flush=True)
        rows.append(table_row(name, planned(task, rate, seeds[0]), table.median()))
    write_table("exact_networks", rows)


if __name__ == "__main__":
    main()
