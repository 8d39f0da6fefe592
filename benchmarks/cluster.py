"""Weak scaling on two local Ray nodes, with a cost model.

The nodes come from ``ray.cluster_utils.Cluster``: each has its own scheduler and object
store, and they exchange parameters over loopback. Every peer trains softmax regression
on 200 random images, with one epoch in batches of 32 per round.

A round is modelled as the sum of four costs: per peer on a worker, per byte that the
busiest worker receives, per worker, and per array sent between workers. The last two
are serialized by the driver. The costs are fitted on some jobs and validated on others.

    python benchmarks/cluster.py
"""

import argparse
import os
import secrets
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np
import psutil
from memory import Size, data_for
from scipy.optimize import nnls
from tables import write_table

from dfl_unlearn import (
    ExecutionConfig,
    LocalSteps,
    RecordPlan,
    SimulationConfig,
    load_topology,
)
from dfl_unlearn.engine import available_resources
from dfl_unlearn.engine.backend_inputs import EngineSetup
from dfl_unlearn.engine.ray import runtime
from dfl_unlearn.engine.ray.backend import RayBackend
from dfl_unlearn.engine.ray.env_var_isolation import (
    temporary_ray_env_vars,
    without_dashboard,
)
from dfl_unlearn.engine.ray.runtime import check_loopback, ray_sockets
from dfl_unlearn.engine.rounds.shard import split_mixing_matrix
from dfl_unlearn.models.as_model import as_model
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.simulator import initial_state

ROW_BYTES = 4 * 7850
EACH = 1024  # peers per node
WARM = 4  # warm-up rounds, until the object stores have touched their memory


@dataclass(frozen=True)
class Job:
    """``workers`` with ``each`` peers each; ``fitted`` jobs determine the costs."""

    network: str
    workers: int
    each: int
    fitted: bool = False

    @property
    def peers(self) -> int:
        return self.workers * self.each

    def amounts(self, cores: int) -> np.ndarray:
        """Return peers, bytes, workers and arrays under the engine's partition."""
        weights = load_topology(self.network, n=self.peers).weights
        links = split_mixing_matrix(
            weights, np.split(np.arange(self.peers), self.workers)
        )
        turns = max(1, self.workers / cores)  # workers that share a core take turns
        received = ROW_BYTES * max(one.num_received_rows for one in links)
        arrays = sum(len(one.send) for one in links)
        return np.array([turns * self.each, turns * received, self.workers, arrays])


NETWORKS = ("ring", "random-regular")
JOBS = (  # fewer workers first: each job reuses those of the previous one
    *(Job(name, n, EACH, fitted=n == 2) for name in NETWORKS for n in (2, 1)),
    Job("ring", 2, 16, fitted=True),
    Job("torus", 2, 512),
    Job("watts-strogatz", 2, 1536),
    Job("random-regular", 2, 256),
    *(Job(name, 4, 16, fitted=True) for name in NETWORKS),
    Job("random-regular", 4, 256),
    *(Job(name, 6, 32) for name in NETWORKS),
)


@contextmanager
def two_nodes(workers: int) -> Iterator[None]:
    """Start and join two loopback-only nodes with token authentication."""
    settings = runtime._ENVIRONMENT | {"RAY_AUTH_TOKEN": secrets.token_hex(32)}
    node = {"num_cpus": -(-workers // 2), "object_store_memory": 400 * 2**20}
    with (
        tempfile.TemporaryDirectory() as home,
        temporary_ray_env_vars(settings | {"RAY_TMPDIR": home}, alone=True),
    ):
        import ray
        from ray.cluster_utils import Cluster

        cluster = Cluster()
        try:
            with without_dashboard(ray):
                cluster.add_node(**node, include_dashboard=False)
                cluster.add_node(**node)
            check_loopback(ray_sockets(set()))
            with runtime.ray_session(
                workers, address=cluster.address, allow_remote=True
            ):
                yield
        finally:
            cluster.shutdown()


def measure(job: Job, kernel: str, rounds: int) -> float:
    """Return the median seconds of a round."""
    size = Size(peers=job.peers, model="logistic", rows=200, test=128, options={})
    data, rng = data_for(size), RngTree(0)
    model = as_model(size.model, data)
    config = SimulationConfig.plain(
        local=LocalSteps(epochs=1), kernel=kernel, record=RecordPlan(parts=frozenset())
    )
    network = load_topology(job.network, n=job.peers)
    setup = EngineSetup(
        schedule=network, data=data, model=model, config=config, rng=rng
    )
    execution = ExecutionConfig(engine="ray", workers=job.workers)
    with closing(RayBackend(execution)) as engine:
        engine.start(setup, initial_state(model, job.peers, config, rng))
        nodes = {psutil.Process(w["pid"]).ppid() for w in engine.report()["workers"]}
        if len(nodes) != min(job.workers, 2):
            raise SystemExit(f"{job}: Ray put all workers on one node; run it again")
        taken = [engine.advance(t).seconds for t in range(WARM + rounds)]
    return float(np.median(taken[WARM:]))


def fit(seconds: dict[Job, float]) -> None:
    """Fit the costs by least relative error, and print the quality of the fit."""
    amounts = {
        job: job.amounts(available_resources.default_worker_count()) for job in seconds
    }
    shares = np.array([amounts[job] / seconds[job] for job in seconds if job.fitted])
    unit = shares.max(axis=0)
    costs = nnls(shares / unit, np.ones(len(shares)))[0] / unit
    rows = [
        {**vars(job), "measured": taken, "model": float(amounts[job] @ costs)}
        for job, taken in seconds.items()
    ]
    print(f"{'network':15} workers  peers each  measured     model")
    for row in rows:
        print(
            f"{row['network']:15}{row['workers']:8}{row['each']:12}"
            f"{1e3 * row['measured']:7.1f} ms{1e3 * row['model']:7.1f} ms"
            f"{row['model'] / row['measured'] - 1:+6.0%}",
            "fitted" if row["fitted"] else "check",
        )
    peer, byte, worker, array = 1e3 * costs
    print(
        f"ms per peer {peer:.3f}, per MB {1e6 * byte:.2f}, per worker {worker:.2f}, "
        f"per array {array:.2f}"
    )
    write_table("cluster", rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kernel", default="compiled")
    parser.add_argument("--rounds", type=int, default=11)
    args = parser.parse_args()
    with two_nodes(max(job.workers for job in JOBS)):
        seconds = {job: measure(job, args.kernel, args.rounds) for job in JOBS}
    for name in NETWORKS:
        one, two = (seconds[Job(name, n, EACH, fitted=n == 2)] for n in (1, 2))
        print(f"weak scaling, {name}: one node's time over two nodes' {one / two:.2f}")
    fit(seconds)


if __name__ == "__main__":
    main()
