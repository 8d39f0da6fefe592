"""Training throughput with unequal against equal local dataset sizes.

Softmax regression and an MLP with 1,000 peers and 200 samples each on average. The
unequal sizes are log-normal (sigma 1, about 8 to 2,000 samples), with the same total.

    python benchmarks/unequal.py
"""

import itertools
import os
import statistics
from dataclasses import replace

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np
from engine import SAMPLES, Engine, make_data, seconds
from tables import write_table

from dfl_unlearn.engine.blas_threads import limited_threads
from dfl_unlearn.topology.load_and_save import load_topology

PEERS, TURNS = 1000, 31


def main() -> None:
    even = make_data(PEERS)
    drawn = np.exp(np.random.default_rng(0).normal(size=PEERS))
    sizes = np.clip(drawn * SAMPLES / drawn.mean(), 8, 2000).astype(np.int64)
    missing = PEERS * SAMPLES - int(sizes.sum())
    sizes += missing // PEERS
    sizes[: missing % PEERS] += 1
    uneven = replace(even, offsets=np.concatenate([[0], np.cumsum(sizes)]))
    topology = load_topology("random-regular", n=PEERS, degree=4)
    rows = []
    with limited_threads(1):
        for job, kernel in itertools.product(("softmax", "mlp"), ("auto", "compiled")):
            sides = [Engine(job, data, topology, 1, kernel) for data in (even, uneven)]
            for side in sides:
                side.round()
            turns = [[seconds(side) for side in sides] for _ in range(TURNS)]
            ratio = statistics.median(a / b for a, b in turns)
            a, b = (
                PEERS * SAMPLES / statistics.median(t) for t in zip(*turns, strict=True)
            )
            print(
                f"{job}, {kernel}: equal {a:,.0f} samples/s, sizes {sizes.min()} to "
                f"{sizes.max()} {b:,.0f} samples/s, ratio {ratio:.2f}"
            )
            rows.append(
                {
                    "job": job,
                    "kernel": kernel,
                    "equal": a,
                    "unequal": b,
                    "ratio": ratio,
                }
            )
    write_table("unequal", rows)


if __name__ == "__main__":
    main()
