"""Time of mixing relative to a memory copy, and memory growth during training.

Compares one gossip average of 1,000 peers with 50,890 parameters, written to the second
buffer, with one copy of the same array. Then measures the growth of resident memory
over 100 rounds.

    python benchmarks/mixing.py
"""

import os
import statistics
import time

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np
import psutil
import torch
from engine import Engine, make_data
from tables import write_table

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


def main() -> None:
    with limited_threads(1):
        rows = mixing()
        grown = growth()
    print(f"resident memory over 100 rounds: {grown:+.1f} MB")
    write_table("mixing", rows)


if __name__ == "__main__":
    main()
