"""What Newton/Fisher costs and forgets with its defaults, beside retraining.

Prints the tables of ``docs/newton.md``. Seconds are those of the processor.

    python benchmarks/newton.py [--only convex|networks]
"""

import argparse
import os
import time

os.environ.setdefault("OMP_NUM_THREADS", "1")

import networkx as nx
import torch
from torch import nn

from dfl_unlearn import (
    ForgetRequest,
    LocalSteps,
    NewtonFisher,
    PeerData,
    SimulationConfig,
    simulate,
    unlearn,
)
from dfl_unlearn.data.poison import Trigger, backdoored
from dfl_unlearn.models.modules.initial import drawing_from

TRIGGER = Trigger(size=2)


def digits(peers):
    return PeerData.load("digits", peers=peers, partition="dirichlet", alpha=0.5)


def scores(run, state):
    """Return the peers' mean accuracy, and how often a planted trigger works."""
    x, y = run.data.test.inputs, run.data.test.labels
    asked = {"accuracy": (x, y)}
    if run.data.backdoor is not None:
        asked["trigger"] = TRIGGER.apply(x[y != 0]), 0
    told = []
    for name, (inputs, labels) in asked.items():
        hits = run.model.predict_all(state.params, inputs).argmax(-1) == labels
        told.append(f"{name} {hits.double().mean():6.1%}")
    return "  ".join(told)


def show(title, run, request, **more):
    print(f"{title}\n  {'before':<11}{scores(run, run.state)}")
    protocols = {"defaults": NewtonFisher(), **more, "retraining": "retrain"}
    for name, protocol in protocols.items():
        began = time.process_time()
        outcome = unlearn(run, request, protocol)
        seconds, cost = time.process_time() - began, outcome.cost
        print(
            f"  {name:<11}{scores(run, outcome.state)}{cost.gradient_evaluations:9,} "
            f"gradients{cost.payload_bytes / 1e6:7.1f} MB{seconds:6.1f} s",
            flush=True,
        )


def convex():
    longer = LocalSteps(steps=10, learning_rate=0.15, lr_schedule="cosine")
    for title, config in {
        "200 rounds of 1 step": SimulationConfig(rounds=200),
        "200 rounds of 10 steps": SimulationConfig(rounds=200, local=longer),
        "default training": None,
    }.items():
        show(
            title,
            simulate("ring", digits(8), "logistic", config),
            ForgetRequest.samples(peer=3, fraction=0.2),
            newton=NewtonFisher(solver="newton"),
            view_joint=NewtonFisher(scope="view_joint"),
        )


def networks():
    with drawing_from(torch.Generator().manual_seed(0)):
        own = nn.Sequential(
            nn.Unflatten(1, (1, 8, 8)),
            nn.Conv2d(1, 8, 3),
            nn.ReLU(),
            nn.Flatten(),
            nn.Linear(288, 10),
        )
    for title, model, graph, rounds in (
        ("mlp", "mlp", nx.cycle_graph(8), None),
        ("small-cnn", "small-cnn", nx.cycle_graph(8), None),
        ("own CNN", own, nx.barabasi_albert_graph(30, 2, seed=0), None),
        ("resnet8", "resnet8", nx.cycle_graph(4), 25),
    ):
        data, _ = backdoored(
            digits(len(graph)), trigger=TRIGGER, target=0, fraction=0.5, peer=3
        )
        run = simulate(graph, data, model, rounds=rounds)
        show(f"{title}, {len(graph)} peers", run, ForgetRequest.whole_peer(3))


def main() -> None:
    parts = {"convex": convex, "networks": networks}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=parts)
    only = parser.parse_args().only
    for name in [only] if only else parts:
        parts[name]()


if __name__ == "__main__":
    main()
