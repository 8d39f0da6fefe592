"""Time per round of the engine and of a plain Python loop over nn.Module peers.

Both sides train the same job in one process and thread, alternating by round: N peers
on a random 4-regular graph, each with 200 samples of 784 floats. A round is one
shuffled epoch of SGD in batches of 32, followed by Metropolis mixing. The plain loop is
the naive implementation, with a list of modules and a list of torch optimizers.

The last column is the engine's matrix multiplication throughput as a fraction of that
of one large product, which is measured after every round.

    python benchmarks/engine.py
    python benchmarks/engine.py --jobs cnn --peers 16 --rounds 3
"""

import argparse
import os
import statistics
import time

os.environ.setdefault("OMP_NUM_THREADS", "1")
# A preset such as Haswell makes NumPy's products up to twice as slow on newer CPUs;
# without it OpenBLAS chooses its kernels by the CPU. Both sides run without it.
PRESET = os.environ.pop("OPENBLAS_CORETYPE", None)

import numpy as np
import torch
from others.loop_side import PlainLoop
from torch import nn

from dfl_unlearn.data.peer_data import PeerData, TensorBatch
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
from dfl_unlearn.engine.ray.backend import RayBackend
from dfl_unlearn.engine.record.plan import RecordPlan
from dfl_unlearn.engine.rounds.inline_backend import Inline
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.zoo import models
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.simulator import initial_state
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.load_and_save import load_topology

SAMPLES, BATCH, RATE = 200, 32, 0.05
LOCAL = LocalSteps(epochs=1.0, batch_size=BATCH, learning_rate=RATE)
JOBS = {
    "softmax": (16, 100, 1000),
    "mlp": (16, 100, 1000),
    "cnn": (16,),
    "tanh": (4, 16),
    "lenet": (4,),
    "gru": (4,),
    "lstm": (4,),
    "prelu": (4,),
    "resnet8": (4,),
}
# Operations per sample in matrix products, forward and backward; the first layer's
# inputs need no gradient.
OPERATIONS = {
    "softmax": 4 * 784 * 10,
    "mlp": 4 * 784 * 64 + 6 * 64 * 10,
    "cnn": 4 * 28**2 * 16 * 9 + 6 * 14**2 * 32 * 16 * 9 + 6 * 1568 * 10,
}


def make_data(n: int) -> PeerData:
    """Return n peers, each with 200 samples from class-dependent Gaussians."""
    rng = np.random.default_rng(0)
    labels = rng.integers(0, 10, size=n * SAMPLES)
    inputs = rng.standard_normal((n * SAMPLES, 784), dtype=np.float32)
    inputs += 0.3 * rng.standard_normal((10, 784), dtype=np.float32)[labels]
    store = TensorBatch(torch.from_numpy(inputs), torch.from_numpy(labels))
    return PeerData(
        store=store,
        offsets=np.arange(0, n * SAMPLES + 1, SAMPLES, dtype=np.int64),
        origin=np.arange(n * SAMPLES, dtype=np.int64),
        test=TensorBatch(store.inputs[:1], store.labels[:1]),
        num_classes=10,
        name="gaussian",
    )


class Rows(nn.Module):
    """A recurrent network that reads an image row by row."""

    def __init__(self, kind: type[nn.RNNBase]) -> None:
        super().__init__()
        self.rows, self.last = kind(28, 32, batch_first=True), nn.Linear(32, 10)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.last(self.rows(x.view(-1, 28, 28))[0][:, -1])


class Attending(nn.Module):
    """One layer of a transformer over the rows of an image."""

    def __init__(self, dropout: float) -> None:
        super().__init__()
        self.first, self.last = nn.Linear(28, 32), nn.Linear(32, 10)
        self.layer = nn.TransformerEncoderLayer(32, 2, 64, dropout, batch_first=True)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.last(self.layer(self.first(x.view(-1, 28, 28))).mean(1))


def module_of(job: str) -> nn.Module:
    """Return a job's module, built from standard torch layers."""
    if job in ("gru", "lstm"):
        return Rows(nn.GRU if job == "gru" else nn.LSTM)
    if job in ("transformer", "transformer-drop"):
        return Attending(0.0 if job == "transformer" else 0.1)
    if job == "prelu-drop":
        *front, last = module_of("prelu").children()
        return nn.Sequential(*front, nn.Dropout(0.1), last)
    if job == "separable":
        return nn.Sequential(
            nn.Unflatten(1, (1, 28, 28)),
            *(nn.Conv2d(1, 16, 3, stride=2, padding=1), nn.ReLU()),
            *(nn.Conv2d(16, 16, 3, padding=1, groups=16), nn.Conv2d(16, 32, 1)),
            *(nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(1568, 10)),
        )
    if job == "resnet8":
        return model_of(job).standalone(torch.zeros(1))
    if job == "lenet":
        return nn.Sequential(
            nn.Unflatten(1, (1, 28, 28)),
            nn.Conv2d(1, 6, 5),
            nn.Tanh(),
            nn.AvgPool2d(2),
            nn.Conv2d(6, 16, 5),
            nn.Tanh(),
            nn.AvgPool2d(2),
            nn.Flatten(),
            nn.Linear(256, 120),
            nn.Tanh(),
            nn.Linear(120, 84),
            nn.Tanh(),
            nn.Linear(84, 10),
        )
    if job == "softmax":
        return nn.Sequential(nn.Flatten(), nn.Linear(784, 10))
    if job in ("mlp", "tanh", "prelu"):
        between = {"mlp": nn.ReLU, "tanh": nn.Tanh, "prelu": nn.PReLU}[job]()
        return nn.Sequential(
            nn.Flatten(), nn.Linear(784, 64), between, nn.Linear(64, 10)
        )
    return nn.Sequential(
        nn.Unflatten(1, (1, 28, 28)),
        nn.Conv2d(1, 16, 3, padding=1),
        nn.MaxPool2d(2),
        nn.ReLU(),
        nn.Conv2d(16, 32, 3, padding=1),
        nn.MaxPool2d(2),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(1568, 10),
    )


def model_of(job: str) -> FlatModel:
    """Return the same model for the engine; the CNN is the zoo's ``small-cnn``."""
    if job in ("cnn", "resnet8"):
        name = "small-cnn" if job == "cnn" else job
        return models.build(name, input_shape=(784,), num_classes=10)
    return FlatModel.from_module(module_of(job), "cross-entropy", start="fresh")


class Engine:
    """The same job on this package's engine, inline or on Ray workers."""

    def __init__(
        self,
        job: str,
        data: PeerData,
        topology: Topology,
        workers: int = 1,
        kernel: KernelName = "auto",
        threads: int = 1,
    ) -> None:
        config = SimulationConfig.plain(
            rounds=10_000,
            kernel=kernel,
            threads=threads,
            local=LOCAL,
            record=RecordPlan(parts=frozenset({"gradient_norms"})),
        )
        model, rng = model_of(job), RngTree(0)
        config = with_auto_kernel_resolved(data, model, config)
        self.backend: Backend = Inline()
        if workers > 1:
            # Recovery checkpoints are infrequent, as in a long run.
            self.backend = RayBackend(
                ExecutionConfig(engine="ray", workers=workers, checkpoint_every=25)
            )
        self.backend.start(
            EngineSetup(
                schedule=topology, data=data, model=model, config=config, rng=rng
            ),
            initial_state(model, data.n, config, rng),
        )
        self.t = 0

    def round(self) -> None:
        self.backend.advance(self.t)
        self.t += 1

    def close(self) -> None:
        self.backend.close()


LARGE = np.random.default_rng(0).standard_normal((1024, 1024), dtype=np.float32)
PRODUCT = np.empty_like(LARGE)


def seconds(work: PlainLoop | Engine) -> float:
    began = time.perf_counter()
    work.round()
    return time.perf_counter() - began


def peak() -> float:
    """Measure the current operations per second of a large matrix product."""
    began = time.perf_counter()
    np.matmul(LARGE, LARGE, out=PRODUCT)
    return 2 * len(LARGE) ** 3 / (time.perf_counter() - began)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", default=",".join(JOBS))
    parser.add_argument("--peers", type=lambda s: [int(p) for p in s.split(",")])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--kernel", default="auto", help="e.g. compiled")
    args = parser.parse_args()
    print(f"{'job':8} {'peers':>5} {'plain loop':>11} {'engine':>10}  ratio (min..max)")
    if PRESET:
        print(f"OPENBLAS_CORETYPE={PRESET} was set and is ignored here")
    with limited_threads(1):
        for job in args.jobs.split(","):
            for n in args.peers or JOBS[job]:
                data = make_data(n)
                topology = load_topology("random-regular", n=n, degree=min(4, n - 1))
                sides = (
                    PlainLoop(
                        [module_of(job) for _ in range(n)], data, topology, LOCAL
                    ),
                    Engine(job, data, topology, kernel=args.kernel),
                )
                for side in sides:
                    side.round()  # allocates the buffers
                rounds = args.rounds if n < 1000 else min(args.rounds, 3)
                pairs, shares = [], []
                for _ in range(rounds):
                    pairs.append(tuple(map(seconds, sides)))
                    done = n * SAMPLES * OPERATIONS.get(job, 0) / pairs[-1][1]
                    shares.append(done / peak())
                ratios = [plain / ours for plain, ours in pairs]
                plain, ours = (statistics.median(p) for p in zip(*pairs, strict=True))
                ratio = statistics.median(ratios)
                print(
                    f"{job:8} {n:5d} {plain * 1e3:8.1f} ms {ours * 1e3:7.1f} ms  "
                    f"{ratio:5.2f} ({min(ratios):.2f}..{max(ratios):.2f})",
                    end="",
                )
                if job in OPERATIONS:
                    share = 100 * statistics.median(shares)
                    print(f"  {share:.0f} % of peak matmul throughput", end="")
                print(flush=True)
        print("BLAS:", blas_report())


if __name__ == "__main__":
    main()
