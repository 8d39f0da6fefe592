"""Score and costs of default ``fast-retrain`` on twelve networks, against ``retrain``.

Non-IID peers train, and one withdraws its data. Training's learning rate is doubled or
halved while that improves ``retrain`` on a seed of its own. Figures are medians of
three other seeds, and costs in percent of ``retrain``'s. Needs ``DFL_UNLEARN_DATA``.

    python benchmarks/exact_networks.py                # all tasks, half an hour
    python benchmarks/exact_networks.py LSTM table
"""

import argparse
import math
import os
import time
from dataclasses import replace
from functools import cache

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np
import pandas as pd
import torch
from users_models import TASKS

import dfl_unlearn as dfl
from dfl_unlearn.errors import NumericalError
from dfl_unlearn.models.modules.initialization import use_as_global_rng

TUNING_SEED, SEEDS = 70, (81, 82, 83)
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
    topology, work = dfl.load_topology("server", n=10), {"epochs": 1}
    if not task.server:
        topology = dfl.load_topology("random-regular", n=16, degree=4, seed=seed)
        work = {"steps": 2}
    local = dfl.LocalSteps(
        learning_rate=rate, lr_schedule="cosine", **work, **task.local
    )
    config = dfl.SimulationConfig(
        rounds=1, local=local, seed=seed, evaluate_every=0, evaluate_rows=100
    )
    run = dfl.simulate(topology, peer_data(task, topology.n, seed), model, config)
    return run.replaced(config=replace(config, rounds=task.rounds))


def measure(run, protocol):
    began = time.process_time()
    outcome = dfl.unlearn(run, dfl.ForgetRequest.whole_peer(3), protocol)
    row = {"CPU time": time.process_time() - began}
    row |= {title: getattr(outcome.cost, name) for title, name in COSTS.items()}
    score = dfl.evaluate(outcome, f"test-{run.score}", "after").rows[0]["value"]
    row["score"] = 100 * score if run.score == "accuracy" else -math.sqrt(score)
    return pd.Series(row)


def tuned_rate(task):
    @cache
    def score(rate):
        try:
            return measure(planned(task, rate, TUNING_SEED), "retrain")["score"]
        except NumericalError:
            return -math.inf

    rate = task.first_rate
    for factor in (2, 0.5):
        while score(rate * factor) > score(rate):
            rate *= factor
    return rate


def compared(task, rate, seed):
    run = planned(task, rate, seed)
    fast, full = measure(run, "fast-retrain"), measure(run, "retrain")
    scores = {"fast-retrain": abs(fast.pop("score")), "retrain": abs(full.pop("score"))}
    return {"parameters": run.model.num_parameters, **scores, **100 * fast / full}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tasks", nargs="*", default=TASKS)
    for name in parser.parse_args().tasks:
        rate = tuned_rate(TASKS[name])
        table = pd.DataFrame({s: compared(TASKS[name], rate, s) for s in SEEDS}).T
        table.loc["median"] = table.median()
        print(f"{name}, learning rate {rate:g}")
        print(table.round(3).to_string(), flush=True)


if __name__ == "__main__":
    main()
