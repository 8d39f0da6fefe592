"""Training runs per second: replicas of one run, batched against sequential.

The script checks that both results are bitwise identical. It uses the audit grid's
setting (logistic regression on 4 features, 6 peers on a ring) and digits with 8 peers.
It then measures the CPU time of an audit of RR-DU, in single walks.

    python benchmarks/replicas.py
    python benchmarks/replicas.py --replicas 512
"""

import argparse
import os
import time
from dataclasses import replace

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np
import torch

from dfl_unlearn import (
    ForgetRequest,
    PeerData,
    SimulationConfig,
    audit_epsilon,
    load_topology,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.models.zoo import models
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.tracing.independent_trainings import retrain_replicas_from_scratch

REPEATS = 3
AUDITED, WALKS = 40, 5


def small() -> TrainedRun:
    """Return a run of six peers, each with eight samples of four features."""
    draw = np.random.default_rng(0)
    parts = [(draw.normal(size=(8, 4)), draw.integers(2, size=8)) for _ in range(6)]
    data = PeerData.from_tensors(parts, test=parts[0])
    return trained("ring", data, SimulationConfig.plain(rounds=40, dtype="float64"))


def digits() -> TrainedRun:
    """Return a run of eight peers on digits."""
    data = PeerData.load("digits", peers=8, partition="dirichlet", alpha=0.5)
    return trained("ring", data, SimulationConfig.plain(rounds=40))


def trained(name: str, data: PeerData, config: SimulationConfig) -> TrainedRun:
    """Return a trained logistic regression."""
    model = models.build(
        "logistic",
        input_shape=tuple(data.store.inputs.shape[1:]),
        num_classes=data.num_classes,
    )
    config = replace(config, evaluate_every=0, local=LocalSteps(batch_size=8))
    return simulate(load_topology(name, n=data.n), data, model, config)


def audit_in_walks() -> float:
    """Return the time of an audit, including its training, over that of one walk."""
    run = simulate("ring", PeerData.load("digits", peers=8), "logistic", rounds=20)
    request = ForgetRequest.whole_peer(3)
    unlearn(run, request, "rr-du")  # imports are not timed
    began = time.process_time()
    for _ in range(WALKS):
        unlearn(run, request, "rr-du")
    middle = time.process_time()
    audit_epsilon(run, request, "rr-du", replicas=AUDITED, progress=lambda *_: None)
    return (time.process_time() - middle) / (middle - began) * WALKS


def main() -> None:
    """Print one line per setting."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--replicas", type=int, default=128)
    count = parser.parse_args().replicas
    for title, run in (
        ("6 peers, 8 samples of 4 features each", small()),
        ("digits, 8 peers", digits()),
    ):
        seeds = [run.config.public_seed + k for k in range(count)]
        trees = [type(run.rng)(seed) for seed in seeds]
        ratios = []
        for _ in range(REPEATS):
            began = time.perf_counter()
            together = retrain_replicas_from_scratch(run, trees).params
            middle = time.perf_counter()
            alone = torch.stack(
                [
                    simulate(
                        run.topology,
                        run.data,
                        run.model,
                        replace(run.config, seed=seed),
                    ).state.params
                    for seed in seeds
                ]
            )
            end = time.perf_counter()
            assert torch.equal(together, alone), "not bitwise identical"
            ratios.append((end - middle) / (middle - began))
            rates = count / (middle - began), count / (end - middle)
        print(
            f"{title}: {rates[0]:.0f} runs/s batched, {rates[1]:.0f} sequential, "
            f"ratio {sorted(ratios)[1]:.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        )
    least, median, most = sorted(audit_in_walks() for _ in range(REPEATS))
    print(
        f"an audit of {AUDITED} replicas of rr-du: {median:.0f} single walks "
        f"({least:.0f} to {most:.0f})"
    )


if __name__ == "__main__":
    main()
