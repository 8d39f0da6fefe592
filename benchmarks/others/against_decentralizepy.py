"""Accuracy and time of epidemic learning and a fixed graph, against decentralizepy.

    python benchmarks/others/against_decentralizepy.py

Needs Linux and decentralizepy (see https://github.com/sacs-epfl/decentralizepy). Its
peers are processes that exchange pickles over ports of 127.0.0.1, so use a machine
whose other users you trust.

Both train an MLP on digits with the partition and local steps of its epidemic learning
tutorial. They share the data, fixed graph and initial parameters, and sample batches
and neighbours independently. Times are CPU seconds of all processes, excluding imports.

Writes ``runs/benchmarks/against_decentralizepy.csv``.
"""

import argparse
import time
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pandas as pd
import torch

from dfl_unlearn import LocalSteps, PeerData, SimulationConfig, load_topology, simulate
from dfl_unlearn.topology.schedules import schedules

LOCAL = LocalSteps(steps=10, batch_size=5, learning_rate=0.05)
EVERY = 10


def main() -> None:
    """Run both and print accuracy, times and their ratio."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--peers", type=int, default=16)
    parser.add_argument("--degree", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--port", type=int, default=21000, help="first of 2N + 1 ports")
    args = parser.parse_args()
    if args.rounds % EVERY or min(args.rounds, args.seeds) < 1:
        parser.error(f"--rounds must be a multiple of {EVERY}, and --seeds at least 1")
    if find_spec("decentralizepy") is None:
        parser.error("decentralizepy must be installed; see --help for its source")
    torch.set_num_threads(1)  # threads do not survive a fork
    table = pd.concat(part for seed in range(args.seeds) for part in both(args, seed))
    place = Path("runs/benchmarks/against_decentralizepy.csv")
    place.parent.mkdir(parents=True, exist_ok=True)
    table.to_csv(place, index=False, float_format="%.4f")
    curves = table.groupby(["network", "program", "round"]).accuracy.mean().unstack()
    print(f"accuracy, mean of the seeds\n{curves.round(3)}\n")
    times = table.groupby(["network", "program"]).cpu_s.median().unstack()
    times["ratio"] = times["decentralizepy"] / times["dfl_unlearn"]
    print(f"CPU seconds, median of the seeds\n{times.round(2)}\n\ntable: {place}")


def both(args: argparse.Namespace, seed: int) -> Iterator[pd.DataFrame]:
    """Yield the accuracy curve of each program on each topology."""
    from decentralizepy_side import NODES, repeat

    n, degree = args.peers, args.degree
    data = PeerData.load("digits", peers=n, partition="dirichlet", alpha=0.1, seed=seed)
    regular = load_topology("random-regular", n=n, degree=degree, seed=seed)
    simulate(
        regular, data, "mlp", SimulationConfig.plain(rounds=1)
    )  # warm up the imports
    for name in NODES:
        config = SimulationConfig.plain(
            rounds=args.rounds,
            seed=seed,
            local=LOCAL,
            schedule=None if name == "static" else schedules.build(name, degree=degree),
            evaluate_every=EVERY,
        )
        # Only epidemic-local needs all edges; the others would open them unnecessarily.
        network = "complete" if name == "epidemic-local" else regular
        began = time.process_time()
        run = simulate(network, data, "mlp", config)
        found = {
            "dfl_unlearn": (
                run.history.accuracy.mean(axis=1),
                time.process_time() - began,
            ),
            "decentralizepy": repeat(run, name, degree=degree, port=args.port),
        }
        for program, (accuracy, seconds) in found.items():
            curve = pd.DataFrame({"round": run.history.rounds, "accuracy": accuracy})
            yield curve.assign(network=name, program=program, seed=seed, cpu_s=seconds)


if __name__ == "__main__":
    main()
