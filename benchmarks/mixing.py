"""Time of mixing relative to a memory copy, and memory growth during training.

Compares one gossip average of 1,000 peers with 50,890 parameters, written to the second
buffer, with one copy of the same array. Then measures the growth of resident memory
over 100 rounds.

With ``--server`` it compares the CPU time of rounds on MNIST instead: a server against
a ring, and a tenth of the clients against all. Each ratio is the median of three.

    python benchmarks/mixing.py [--server]
"""

import argparse
import os
import statistics
import time
from dataclasses import replace

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np
import psutil
import torch
from engine import Engine, make_data
from tables import write_table

from dfl_unlearn import (
    ClientSampling,
    ExecutionConfig,
    LocalSteps,
    PeerData,
    SimulationConfig,
    simulate,
)
from dfl_unlearn._core.arrays import allocate_uninitialized
from dfl_unlearn.engine.blas_threads import limited_threads
from dfl_unlearn.engine.rounds.gossip_averaging import as_csr, mix
from dfl_unlearn.topology.load_and_save import load_topology

PEERS, PARAMETERS = 1000, 50_890


def seconds(work) -> float:
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


def mixing() -> list[dict[str, object]]:
    state, buffer = (
        allocate_uninitialized((PEERS, PARAMETERS), torch.float32) for _ in range(2)
    )
    state.copy_(torch.randn(state.shape, generator=torch.Generator().manual_seed(0)))
    rows: list[dict[str, object]] = []
    for name in ("ring", "random-regular"):
        weights = as_csr(load_topology(name, n=PEERS).weights, torch.float32)
        turns = [
            (
                seconds(lambda: buffer.copy_(state)),
                seconds(lambda weights=weights: mix(state, weights, out=buffer)),
            )
            for _ in range(15)
        ][2:]
        copied, mixed = (statistics.median(t) for t in zip(*turns, strict=True))
        ratio = statistics.median(b / a for a, b in turns)
        degree = (weights.values().numel() - PEERS) // PEERS
        print(
            f"{name}, degree {degree}: {1e3 * mixed:.1f} ms, a copy {1e3 * copied:.1f} "
            f"ms, ratio {ratio:.2f}"
        )
        rows.append(
            {
                "network": name,
                "mixing (ms)": 1e3 * mixed,
                "copy (ms)": 1e3 * copied,
                "ratio": ratio,
            }
        )
    return rows


def growth(rounds: int = 100) -> float:
    """Return the growth of resident memory, in MB."""
    side = Engine("mlp", make_data(100), load_topology("random-regular", n=100))
    process = psutil.Process()
    for _ in range(5):
        side.round()
    resident = []
    for _ in range(rounds):
        side.round()
        resident.append(process.memory_info().rss / 1e6)
    return float(np.median(resident[-10:]) - np.median(resident[:10]))


class RoundTimer:
    """A callback that notes the CPU time after each round."""

    def __init__(self) -> None:
        self.times: list[float] = []

    def on_round(self, info) -> None:
        self.times.append(time.process_time())


def timed_training(topology, data, model, config):
    """Return a run and its CPU seconds per round, without set-up and evaluation."""
    timer = RoundTimer()
    config = replace(config, evaluate_every=0, evaluate_rows=128)
    run = simulate(
        topology, data, model, config, execution=ExecutionConfig(), callbacks=[timer]
    )
    return run, float(np.diff(timer.times[:-1]).mean())


def server_rounds() -> list[dict[str, object]]:
    """Return the CPU time of FedAvg's rounds relative to two alternatives."""
    many, hundred = (PeerData.load("mnist", peers=n) for n in (539, 100))
    server, ring = (load_topology(name, n=many.n) for name in ("server", "ring"))
    steps = SimulationConfig.plain(rounds=12, local=LocalSteps(steps=2))
    epoch = SimulationConfig.plain(rounds=8, local=LocalSteps(epochs=1))
    tenth = replace(epoch, trainer=ClientSampling(fraction=0.1))
    cases = {
        "server against ring, logistic, 539 peers": [
            (topology, many, "logistic", steps) for topology in (server, ring)
        ],
        "a tenth of the clients against all, MLP, 100 peers": [
            ("server", hundred, "mlp", config) for config in (tenth, epoch)
        ],
    }
    rows: list[dict[str, object]] = []
    for name, sides in cases.items():
        turns = [[timed_training(*side)[1] for side in sides] for _ in range(3)]
        ratio = statistics.median(a / b for a, b in turns)
        print(f"{name}: ratio {ratio:.2f}")
        rows.append({"what": name, "ratio": ratio})
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--server", action="store_true")
    if parser.parse_args().server:
        write_table("server", server_rounds())
        return
    with limited_threads(1):
        rows = mixing()
        grown = growth()
    print(f"resident memory over 100 rounds: {grown:+.1f} MB")
    write_table("mixing", rows)


if __name__ == "__main__":
    main()
