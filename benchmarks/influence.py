"""Cost of computing all peers' influence, relative to training.

Softmax regression with 1,000 peers on a random 4-regular graph, for 1,000 rounds. Times
the pairwise influence from the topology alone and the bounds from recorded gradient
norms; the training time is extrapolated from a few rounds. Also measures the overhead
of recording the norms.

With ``--exact`` it compares the CPU time of one peer's exact influence with that of the
training's rounds instead, for 16 peers on MNIST. Each ratio is the median of three.

    python benchmarks/influence.py [--exact]
"""

import argparse
import os
import statistics
import time
from dataclasses import replace

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np
from engine import Engine, make_data, seconds
from mixing import timed_training
from tables import write_table

from dfl_unlearn import LocalSteps, PeerData, SimulationConfig, influence
from dfl_unlearn.engine.blas_threads import limited_threads
from dfl_unlearn.engine.kernels import batched_linear_mlp
from dfl_unlearn.topology.load_and_save import load_topology
from dfl_unlearn.tracing.influence_trace import influence_bounds, influence_matrix

PEERS, ROUNDS = 1000, 1000


def exact_influence() -> list[dict[str, object]]:
    """Return the cost of exact influence in trainings, by model."""
    data = PeerData.load("mnist", peers=16)
    local = LocalSteps(steps=2, learning_rate=0.05)
    rows: list[dict[str, object]] = []
    for model, rounds in (("logistic", 300), ("mlp", 100)):
        config, ratios = SimulationConfig(rounds=rounds, local=local), []
        for _ in range(3):
            run, per_round = timed_training("ring", data, model, config)
            began = time.process_time()
            influence(run, 3, mode="exact")
            ratios.append((time.process_time() - began) / (rounds * per_round))
        ratio = statistics.median(ratios)
        print(f"exact influence, {model}: {ratio:.1f} trainings")
        rows.append({"model": model, "ratio": ratio})
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--exact", action="store_true")
    if parser.parse_args().exact:
        write_table("exact_influence", exact_influence())
        return
    topology = load_topology("random-regular", n=PEERS, degree=4)
    norms_of = batched_linear_mlp._squared_norms
    rows = []
    with limited_threads(1):
        side = Engine("softmax", make_data(PEERS), topology)
        side.round()
        pairs = []
        for _ in range(25):  # alternate rounds with and without the norms
            with_norms = seconds(side)
            batched_linear_mlp._squared_norms = lambda gradient: np.zeros(len(gradient))
            pairs.append((with_norms, seconds(side)))
            batched_linear_mlp._squared_norms = norms_of
        record = side.backend.stop()
        training = ROUNDS * statistics.median(a for a, _ in pairs)
        began = time.perf_counter()
        influence_matrix(topology, ROUNDS)
        alone = time.perf_counter() - began
        began = time.perf_counter()
        # Extend the record to the length of a full training run.
        long = replace(
            record,
            step_sizes=np.resize(record.step_sizes, ROUNDS),
            gradient_norms=np.resize(record.gradient_norms, (ROUNDS, PEERS)),
        )
        bounds = influence_bounds(long, topology)
        bounded = time.perf_counter() - began
    assert bounds.shape == (PEERS, PEERS)
    for name, spent in (("network alone", alone), ("norm bounds", bounded)):
        share = spent / training
        print(
            f"influence of {PEERS} peers on {PEERS}, {name}: {spent:.2f} s, training "
            f"{training:.0f} s, share {share:.4f}"
        )
        rows.append({"what": name, "seconds": spent, "share": share})
    cost = statistics.median(a / b for a, b in pairs) - 1
    print(f"recording gradient norms: {100 * cost:.1f} % of a round")
    rows.append({"what": "recording norms", "seconds": float("nan"), "share": cost})
    write_table("influence", rows)


if __name__ == "__main__":
    main()
