"""What one step off the usual path costs: a larger model, a changing graph, no rounds.

Prints ratios of CPU time on one thread, each the median of three turns.

``size``
    An MLP and a CNN against the same with 10 % fewer parameters.
``graphs``
    Training and retraining on a changing graph against a fixed one. ``EpidemicOracle``
    is compared with a regular graph of its degree, and ``RandomMatching`` with the ring
    whose edges it matches.
``events``
    Asynchronous gossip against D-SGD, per gradient, with 500 peers.

    python benchmarks/cliffs.py size graphs events
"""

import argparse
import logging
import os
import statistics
import time

os.environ.setdefault("OMP_NUM_THREADS", "1")

import networkx as nx
import numpy as np
import torch
from torch import nn

import dfl_unlearn as dfl

QUIET = dfl.ExecutionConfig(engine="inline", progress=False)


def timed(call, *arguments, **options):
    began = time.process_time()
    result = call(*arguments, **options, execution=QUIET)
    return time.process_time() - began, result


def median_ratios(measure, base, other) -> str:
    """Return the median ratios of what ``measure`` times, after a turn to warm up."""
    measure(base)
    turns = [np.divide(measure(other), measure(base)) for _ in range(3)]
    return ", ".join(f"{statistics.median(x):.2f}" for x in zip(*turns, strict=True))


def random_data(peers: int, rows: int, shape: tuple[int, ...], classes: int):
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(peers + 1, rows, *shape, generator=generator)
    teacher = torch.randn(x[0, 0].numel(), classes, generator=generator)
    y = (x.flatten(2) @ teacher).argmax(-1)
    own = list(zip(x[1:], y[1:], strict=True))
    return dfl.PeerData.from_tensors(own, test=(x[0], y[0]))


def mlp(size: float) -> nn.Module:
    width = round(size / 795)
    return nn.Sequential(
        nn.Flatten(), nn.Linear(784, width), nn.GELU(), nn.Linear(width, 10)
    )


def cnn(size: float) -> nn.Module:
    width = round((size - 4800) / 1579)
    return nn.Sequential(
        *(nn.Conv2d(1, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(16, 32, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(1568, width), nn.ReLU(), nn.Linear(width, 10)),
    )


def size() -> None:
    data = random_data(3, 128, (1, 28, 28), 10)
    local = dfl.LocalSteps(steps=4, batch_size=32, learning_rate=0.01)

    def measure(model):
        return [timed(dfl.simulate, "ring", data, model, rounds=2, local=local)[0]]

    for build in (mlp, cnn):
        for count in (110_000, 275_000, 550_000, 1_100_000, 2_000_000):
            ratio = median_ratios(measure, build(count / 1.1), build(count))
            print(f"{build.__name__} of {count:,} parameters: {ratio}", flush=True)


def graphs() -> None:
    for peers, rounds in ((8, 300), (100, 60), (500, 20)):
        data = random_data(peers, 180 if peers == 8 else 65, (64,), 10)

        def measure(network, data=data, rounds=rounds):
            graph, schedule = network
            settings = {"rounds": rounds, "schedule": schedule}
            training, run = timed(dfl.simulate, graph, data, "logistic", **settings)
            request = dfl.ForgetRequest.whole_peer(3)
            return training, timed(dfl.unlearn, run, request, "retrain")[0]

        for graph, schedule in (
            (nx.random_regular_graph(4, peers, seed=0), dfl.EpidemicOracle(degree=4)),
            (nx.cycle_graph(peers), dfl.RandomMatching()),
        ):
            ratios = median_ratios(measure, (graph, None), (graph, schedule))
            print(f"{type(schedule).__name__}, {peers} peers: {ratios}", flush=True)


def events() -> None:
    data = random_data(500, 65, (105,), 2)
    graph = nx.random_geometric_graph(500, 0.1, seed=0)
    for name, local in (("default", {}), ("one", {"local": dfl.LocalSteps(steps=1)})):

        def measure(trainer, local=local):
            settings = {"rounds": 20, "trainer": trainer, **local}
            seconds, run = timed(dfl.simulate, graph, data, "logistic", **settings)
            return [seconds / run.info["sample_gradients"]]

        print(f"local steps {name}: {median_ratios(measure, 'd-sgd', 'async-gossip')}")


if __name__ == "__main__":
    parts = {"size": size, "graphs": graphs, "events": events}
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("parts", nargs="+", choices=parts)
    logging.disable(logging.WARNING)  # little is learned in so few rounds
    for part in parser.parse_args().parts:
        parts[part]()
