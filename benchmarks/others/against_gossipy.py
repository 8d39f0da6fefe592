"""Accuracy against messages in gossipy's example of Hegedűs et al. (2021) and ours.

Needs gossipy (see https://github.com/makgyver/gossipy) and the file ``spambase.data``
from the UCI repository: 57 features and the label, comma-separated.

    python benchmarks/others/against_gossipy.py spambase.data

gossipy's token simulator deviates from the algorithm in two ways, so there are two
comparisons. ``shipped`` is unmodified gossipy against a trainer with the same
deviations. ``corrected`` is gossipy without them against unmodified ``async-gossip``.
"""

import argparse
import time
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace

import networkx as nx
import numpy as np
import pandas as pd
import torch
from matplotlib.figure import Figure

from dfl_unlearn import LocalSteps, PeerData, SimulationConfig, simulate
from dfl_unlearn.engine.messages.compute_and_link_speeds import NetworkClock
from dfl_unlearn.engine.trainers.asynchronous.gossip import AsyncGossip

PEERS = 100
EVERY = 10  # rounds between evaluations; gossipy evaluates 10 % of peers per round
TITLES = {
    "shipped": "unmodified gossipy; ours with its two deviations",
    "corrected": "corrected gossipy; our async-gossip",
}


@dataclass(frozen=True, kw_only=True)
class AsShipped(AsyncGossip):
    """One peer sends all of a round's reactions, and equal messages share a model.

    Its state is not checkpointed; it exists only for this comparison.
    """

    known: SimpleNamespace = field(default_factory=SimpleNamespace, compare=False)

    def begin(self, network, *, first):
        if first:
            self.known.travelling = []
        self.known.hub = int(network.uniform() * PEERS)
        super().begin(network, first=first)

    def react(self, network, event):
        self.known.reacting = event.model is not None
        if self.known.reacting:
            models = [model for _, model in self.known.travelling]
            del self.known.travelling[models.index(event.model)]
        super().react(network, event)

    def _gossip(self, network, peer):
        super()._gossip(network, self.known.hub if self.known.reacting else peer)

    def _send(self, network, message):
        key = (message.sender, *message.model.ages)
        shared = dict(self.known.travelling).get(key) or network.copy(message.model)
        self.known.travelling.append((key, shared))
        super()._send(network, message._replace(model=shared))


def ours(data, graph, layer, *, seed, rounds, corrected):
    """Return rounds, messages and mean accuracy of one run, and its CPU seconds."""
    trainer = (AsyncGossip if corrected else AsShipped)(
        period_s=100.0,
        jitter=0.1,
        parts=4,
        merge="age",
        update="received",
        rate_by_age=True,
        train_first=True,
        account="randomized",
        capacity=20,
        reserve=10,
    )
    config = SimulationConfig.plain(
        rounds=rounds,
        seed=seed,
        trainer=trainer,
        local=LocalSteps(epochs=1, batch_size=32, learning_rate=1, weight_decay=0.001),
        clock=NetworkClock(latency_s=0, samples_per_s=1e9),
        kernel="stacked",
        evaluate_every=EVERY,
    )
    began = time.process_time()
    run = simulate(graph, data, torch.nn.Sequential(layer, torch.nn.Sigmoid()), config)
    done = run.history.rounds
    columns = done, run.traffic().messages[done - 1], run.history.accuracy.mean(axis=1)
    return list(zip(*columns, strict=True)), time.process_time() - began


def race(path: Path, *, seeds: int, rounds: int) -> pd.DataFrame:
    """Run both programs alternately, with the same data, graph and initial model."""
    import gossipy_side

    table = torch.from_numpy(np.loadtxt(path, delimiter=","))
    inputs = table[:, :-1] - table[:, :-1].mean(0)
    inputs = (inputs / inputs.std(0, correction=0)).float()
    parts = gossipy_side.split(inputs, table[:, -1].long(), PEERS)
    data = PeerData.from_tensors(
        [parts[i][0] for i in range(PEERS)], parts.get_eval_set()
    )
    graph = nx.random_regular_graph(20, PEERS, seed=42)
    graph = nx.convert_node_labels_to_integers(graph)  # in gossipy's order
    rows = []
    for variant in TITLES:
        for seed in range(seeds):
            same = {"seed": seed, "rounds": rounds, "corrected": variant == "corrected"}
            curve, theirs = gossipy_side.train(parts, graph, **same)
            times = theirs, curve.scoring_s
            rows += [(variant, "gossipy", seed, *at, *times) for at in curve.points]
            layer = gossipy_side.first_model(inputs.shape[1], seed).model
            points, own = ours(data, graph, layer, **same)
            rows += [(variant, "ours", seed, *at, own, np.nan) for at in points]
            print(f"{variant}, seed {seed}: {theirs:.1f} s, ours {own:.1f}", flush=True)
    names = "variant", "program", "seed", "round", "messages", "accuracy"
    return pd.DataFrame(rows, columns=[*names, "run_cpu_s", "run_scoring_cpu_s"])


def accuracies(curves: pd.DataFrame, messages: np.ndarray) -> np.ndarray:
    """Return each seed's accuracy at the message counts, ``(seeds, points)``."""
    seeds = [
        one.groupby("messages").accuracy.mean() for _, one in curves.groupby("seed")
    ]
    return np.array([np.interp(messages, one.index, one) for one in seeds])


def report(curves: pd.DataFrame, picture: Path) -> None:
    """Print how curves and times compare, and draw the curves."""
    figure = Figure(figsize=(10, 3.8), layout="constrained")
    for variant, axes in zip(TITLES, figure.subplots(1, 2, sharey=True), strict=True):
        both = curves[curves.variant == variant]
        theirs, own = (both[both.program == name] for name in ("gossipy", "ours"))
        mean = own.groupby("round")[["messages", "accuracy"]].mean()
        there = accuracies(theirs, mean.messages.to_numpy())
        inside = mean.accuracy.between(there.min(axis=0), there.max(axis=0))
        slow, fast = theirs.run_cpu_s.mean(), own.run_cpu_s.mean()
        unscored = slow - theirs.run_scoring_cpu_s.mean()
        print(
            f"{variant}: within gossipy's range at {inside.sum()} of {len(inside)} "
            f"points; final accuracy {mean.accuracy.iloc[-1]:.3f} against "
            f"{there[:, -1].mean():.3f} ({there[:, -1].min():.3f} to "
            f"{there[:, -1].max():.3f}); {fast:.1f} s against {slow:.1f} s, "
            f"1/{slow / fast:.1f}; without gossipy's evaluation "
            f"1/{unscored / fast:.1f}"
        )
        grid = np.linspace(0, mean.messages.max(), 100)
        band = accuracies(theirs, grid)
        label = f"gossipy, range of {len(band)} seeds"
        axes.fill_between(grid, band.min(0), band.max(0), color="0.85", label=label)
        axes.plot(grid, band.mean(0), "0.45", label=f"gossipy, mean ({slow:.0f} s)")
        axes.plot(*mean.to_numpy().T, "o-", label=f"ours, mean ({fast:.1f} s)")
        axes.set(title=TITLES[variant], xlabel="messages sent", ylabel="test accuracy")
        axes.label_outer()
        axes.legend(loc="lower right", frameon=False)
    figure.savefig(picture, dpi=110)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the file spambase.data")
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=60, help="the example has 1000")
    parser.add_argument("--out", type=Path, default=Path("docs"))
    args = parser.parse_args()
    if not args.data.is_file():
        parser.error(f"data: must be a file, got {args.data}")
    args.out.mkdir(parents=True, exist_ok=True)
    torch.set_num_threads(1)
    curves = race(args.data, seeds=args.seeds, rounds=args.rounds).round(4)
    curves.to_csv(args.out / "gossipy.csv", index=False)
    report(curves, args.out / "gossipy.png")


if __name__ == "__main__":
    main()
