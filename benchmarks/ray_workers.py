"""Scaling with Ray workers, and the automatic engine choice against both engines.

The first table gives seconds per round on a ring and a random 4-regular graph, for
softmax regression and an MLP. Each of 1,000 peers has 200 samples of 784 floats and
trains one shuffled epoch in batches of 32 per round. The inline engine, one Ray worker
and two workers alternate by round in one process.

The second table times entire runs, including Ray's startup, on a grid of sizes (best of
two). It compares ``auto`` with the faster of ``inline`` and ``ray``.

    python benchmarks/ray_workers.py --skip-grid         # the default kernel
    python benchmarks/ray_workers.py --kernel stacked    # both tables; 20 minutes
"""

import argparse
import os
import statistics
import time
from dataclasses import replace
from itertools import product

os.environ.setdefault("OMP_NUM_THREADS", "1")
PRESET = os.environ.pop("OPENBLAS_CORETYPE", None)  # see benchmarks/engine.py

from engine import BATCH, RATE, make_data, model_of

from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.backend import Backend
from dfl_unlearn.engine.backend_inputs import EngineSetup
from dfl_unlearn.engine.blas_threads import blas_report, limited_threads
from dfl_unlearn.engine.config import (
    ExecutionConfig,
    KernelName,
    LocalSteps,
    SimulationConfig,
)
from dfl_unlearn.engine.kernels.selection import with_auto_kernel_resolved
from dfl_unlearn.engine.ray.auto_backend import Auto
from dfl_unlearn.engine.ray.backend import RayBackend
from dfl_unlearn.engine.ray.runtime import ray_session
from dfl_unlearn.engine.record.plan import RecordPlan
from dfl_unlearn.engine.rounds.inline_backend import Inline
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.simulator import initial_state
from dfl_unlearn.topology.load_and_save import load_topology

NETWORKS = ("ring", "random-regular")
# peers, rounds, epochs per round
GRID = (
    (64, 200, 1.0),
    (400, 100, 1.0),
    (400, 300, 1.0),
    (1000, 40, 1.0),
    (1000, 160, 1.0),
)


def started(
    backend: Backend,
    job: str,
    data: PeerData,
    rounds: int,
    epochs: float,
    network: str = "ring",
    device: str = "cpu",
    kernel: KernelName = "auto",
) -> Backend:
    """Return a backend that is ready for its first round."""
    config = SimulationConfig.plain(
        rounds=rounds,
        local=LocalSteps(epochs=epochs, batch_size=BATCH, learning_rate=RATE),
        record=RecordPlan(parts=frozenset({"gradient_norms"})),
        device=device,
        kernel=kernel,
    )
    model, rng = model_of(job), RngTree(0)
    config = with_auto_kernel_resolved(data, model, config)  # as simulate does
    setup = EngineSetup(
        schedule=load_topology(network, n=data.n),
        data=data,
        model=model,
        config=config,
        rng=rng,
    )
    backend.start(setup, initial_state(model, data.n, config, rng))
    return backend


def on_ray(workers: int) -> RayBackend:
    # Recovery checkpoints are infrequent, as in a long run.
    return RayBackend(
        ExecutionConfig(engine="ray", workers=workers, checkpoint_every=25)
    )


def per_round(jobs: list[str], peers: int, rounds: int, kernel: KernelName) -> None:
    print(
        f"{'job':8} {'network':14} {'peers':>5} {'inline':>10} {'1 worker':>10} "
        f"{'2 workers':>10}"
    )
    data = make_data(peers)
    with ray_session(3):
        for job, network in product(jobs, NETWORKS):
            sides = [
                started(b, job, data, 10_000, 1.0, network, kernel=kernel)
                for b in (Inline(), on_ray(1), on_ray(2))
            ]
            for t in range(2):
                for side in sides:
                    side.advance(t)
            times = []
            for t in range(2, 2 + rounds):
                times.append([])
                for side in sides:
                    began = time.perf_counter()
                    side.advance(t)
                    times[-1].append(time.perf_counter() - began)
            inline, one, two = (statistics.median(c) for c in zip(*times, strict=True))
            ratio = statistics.median(b / c for _, b, c in times)
            print(
                f"{job:8} {network:14} {peers:5d} {inline * 1e3:7.1f} ms "
                f"{one * 1e3:7.1f} ms {two * 1e3:7.1f} ms  one / two {ratio:.2f} "
                f"(inline / two {statistics.median(a / c for a, _, c in times):.2f})",
                flush=True,
            )
            for side in sides:
                side.close()


def whole_run(
    name: str, data: PeerData, rounds: int, epochs: float, kernel: KernelName
) -> float:
    """Return the seconds of a run, from startup to the gathered state."""
    execution = ExecutionConfig(engine="ray", workers=2)
    backend: Backend = Inline()
    if name == "ray":
        backend = RayBackend(execution)
    elif name == "auto":
        backend = Auto(replace(execution, engine="auto"))
    began = time.perf_counter()
    try:
        started(backend, "softmax", data, rounds, epochs, kernel=kernel)
        for t in range(rounds):
            backend.advance(t)
        backend.gather()
    finally:
        backend.close()
    return time.perf_counter() - began


def grid(sizes: tuple[tuple[int, int, float], ...], kernel: KernelName) -> None:
    names = ("inline", "ray", "auto")
    heads = "".join(f"{name:>10}" for name in names)
    print(f"{'peers':>5} {'rounds':>6}{heads}  better/auto")
    for peers, rounds, epochs in sizes:
        data = make_data(peers)
        runs = [
            [whole_run(name, data, rounds, epochs, kernel) for name in names]
            for _ in range(2)
        ]
        inline, ray, auto = (min(taken) for taken in zip(*runs, strict=True))
        ratio = min(inline, ray) / auto
        print(
            f"{peers:5d} {rounds:6d}{inline:8.1f} s{ray:8.1f} s{auto:8.1f} s"
            f"  {ratio:.2f}",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", default="softmax,mlp")
    parser.add_argument("--peers", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--kernel", default="auto")
    parser.add_argument("--skip-grid", action="store_true")
    args = parser.parse_args()
    if PRESET:
        print(f"OPENBLAS_CORETYPE={PRESET} was set and is ignored here")
    with limited_threads(1):
        per_round(args.jobs.split(","), args.peers, args.rounds, args.kernel)
        if not args.skip_grid:
            grid(GRID, args.kernel)
        print("BLAS:", blas_report())


if __name__ == "__main__":
    main()
