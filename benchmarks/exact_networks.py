"""Costs of protocols on neural networks, in percent of those of ``retrain``.

Thirty-two non-IID peers train with the defaults, and one withdraws its data. CPU time
covers the whole ``unlearn`` call in one thread. Figures are medians of three seeds.
Needs ``DFL_UNLEARN_DATA``.

    python benchmarks/exact_networks.py                # all settings, half an hour
    python benchmarks/exact_networks.py graph server
    python benchmarks/exact_networks.py server --factors 0.5 1 2 4 8 16

With ``--factors``, training takes that multiple of its learning rate with which
``retrain`` is most accurate on another seed.
"""

import argparse
import os
import time
from dataclasses import dataclass, field, replace
from pathlib import Path

os.environ.setdefault("OMP_NUM_THREADS", "1")

import pandas as pd

import dfl_unlearn as dfl
from dfl_unlearn.errors import NumericalError

PEERS, SEEDS = 32, (61, 62, 63)
TUNING_SEED = 60
COSTS = {
    "gradients": "gradient_evaluations",
    "bytes": "payload_bytes",
    "simulated time": "simulated_seconds",
}


@dataclass(frozen=True)
class Setting:
    data: str = "mnist"
    model: str = "mlp"
    topology: str = "random-regular"
    local: dict = field(default_factory=dict)
    others: tuple = ()
    factor: float = 1.0


LINEAR_DECAY = tuple((t, 1 - t / 300) for t in range(10, 300, 10))
SETTINGS = {
    "graph": Setting(others=("rr-du", "fed-osd")),
    "server": Setting(topology="server"),
    "ring": Setting(topology="ring"),
    "tuned": Setting(local={"learning_rate": 0.4, "lr_steps": LINEAR_DECAY}),
    "fashion-mnist": Setting("fashion-mnist", "small-cnn"),
    "cifar10": Setting("cifar10", "small-cnn"),
}


def trained(setting, seed):
    name, options = setting.data, {}
    if name == "fashion-mnist":
        file = Path(os.environ["DFL_UNLEARN_DATA"], name, "fashion_12k.npz")
        name, options = "arrays", {"file": file}
    if name == "cifar10":
        options = {"rows": 24_000, "test_rows": 2_000}
    data = dfl.PeerData.load(
        name, PEERS, "dirichlet", seed, dataset_options=options, alpha=0.5
    )
    topology = setting.topology
    if topology == "random-regular":
        topology = dfl.load_topology(topology, n=PEERS, degree=4, seed=seed)
    config = dfl.converging(data, setting.model, seed=seed)
    local = replace(config.local, **setting.local)
    local = replace(local, learning_rate=setting.factor * local.learning_rate)
    config = replace(config, local=local, evaluate_every=0, evaluate_rows=100)
    # Neither kind of retraining reads the trained models, so one round stands for them.
    rounds = config.rounds if setting.others else 1
    run = dfl.simulate(topology, data, setting.model, replace(config, rounds=rounds))
    return run.replaced(config=config)


def accuracy_of(outcome):
    return dfl.evaluate(outcome, "test-accuracy", "after").rows[0]["value"]


def measure(setting, seed):
    run, rows = trained(setting, seed), {}
    request = dfl.ForgetRequest.whole_peer(seed % PEERS)
    for name in ("retrain", "fast-retrain", *setting.others):
        began = time.process_time()
        outcome = dfl.unlearn(run, request, name)
        seconds = time.process_time() - began
        costs = {title: getattr(outcome.cost, key) for title, key in COSTS.items()}
        rows[name] = costs | {"CPU time": seconds, "accuracy": accuracy_of(outcome)}
    table = pd.DataFrame(rows).T
    table[[*COSTS, "CPU time"]] /= table.loc["retrain"].drop("accuracy")
    return 100 * table


def tuned(setting, factors):
    accuracies = {}
    for factor in factors:
        try:
            run = trained(replace(setting, factor=factor, others=()), TUNING_SEED)
            outcome = dfl.unlearn(run, dfl.ForgetRequest.whole_peer(0), "retrain")
        except NumericalError:
            continue
        accuracies[factor] = accuracy_of(outcome)
        rate = run.config.local.learning_rate
        print(f"learning rate {rate:g}: {accuracies[factor]:.1%}", flush=True)
    return replace(setting, factor=max(accuracies, key=accuracies.get))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("settings", nargs="*", default=SETTINGS)
    parser.add_argument("--factors", nargs="+", type=float)
    arguments = parser.parse_args()
    for name in arguments.settings:
        setting = SETTINGS[name]
        if arguments.factors:
            setting = tuned(setting, arguments.factors)
        seeds = pd.concat([measure(setting, seed) for seed in SEEDS])
        medians = seeds.groupby(level=0, sort=False).median()
        print(name, medians.round(1).to_string(), sep="\n", flush=True)


if __name__ == "__main__":
    main()
