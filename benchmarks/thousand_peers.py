"""Time and memory for thousands of peers on a ring with MNIST's 60,000 samples.

Softmax regression with one batch of 32 samples (or all of a peer's) per round,
recording gradient norms. Prints the engine's time and peak memory, then the time of the
same local steps in a loop over torch modules in the same process. Memory-mapped library
files are reported separately.

    DFL_UNLEARN_DATA=... python benchmarks/thousand_peers.py
    DFL_UNLEARN_DATA=... python benchmarks/thousand_peers.py --peers 10000 --rounds 20
"""

import argparse
import time
from dataclasses import replace
from pathlib import Path

from tables import write_table

from dfl_unlearn import PeerData, SimulationConfig, load_topology, simulate
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.engine.record.plan import RecordPlan


def peak() -> tuple[float, float]:
    """Return peak memory excluding mapped files, and those files, in GB (Linux)."""
    lines = Path("/proc/self/status").read_text().splitlines()
    found = dict(line.split(":") for line in lines)
    total, files = (int(found[k].split()[0]) / 1e6 for k in ("VmHWM", "RssFile"))
    return total - files, files


class Clock:
    """Callback that sums the time within rounds."""

    seconds = 0.0

    def on_round(self, info) -> None:
        self.seconds += info.seconds


def plain_round(modules, optimizers, inputs, labels, batch: int) -> float:
    """Return the seconds of one step of every module, in a Python loop."""
    import torch

    draws = torch.Generator().manual_seed(0)
    began = time.perf_counter()
    for i, (module, optimizer) in enumerate(zip(modules, optimizers, strict=True)):
        rows = torch.randperm(inputs.shape[1], generator=draws)[:batch]
        optimizer.zero_grad()
        logits = module(inputs[i, rows].float().div_(255))
        torch.nn.functional.cross_entropy(logits, labels[i, rows]).backward()
        optimizer.step()
    return time.perf_counter() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--peers", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=50)
    args = parser.parse_args()
    data = PeerData.load("mnist", peers=args.peers, partition="iid", seed=0)
    test = data.test  # every peer is scored on these
    data = replace(data, test=TensorBatch(test.inputs[:1000], test.labels[:1000]))
    print(f"loaded {data.n} peers x {data.sizes[0]} samples, peak {peak()[0]:.2f} GB")
    clock = Clock()
    began = time.perf_counter()
    run = simulate(
        load_topology("ring", n=args.peers),
        data,
        model="logistic",
        config=SimulationConfig(
            rounds=args.rounds,
            local=LocalSteps(learning_rate=0.1, batch_size=32),
            record=RecordPlan(parts=frozenset({"gradient_norms"})),
        ),
        callbacks=[clock],
    )
    seconds = time.perf_counter() - began
    (memory, files), each = peak(), clock.seconds / args.rounds
    print(
        f"{args.rounds} rounds of {each:.2f} s; peak "
        f"{memory:.2f} GB and {files:.2f} GB of files"
    )
    print(
        f"whole run with {len(run.history.rounds)} evaluations of all peers on 1,000 "
        f"images {seconds:.1f} s; mean accuracy {run.history.accuracy[-1].mean():.4f}"
    )
    import torch

    torch.set_num_threads(1)
    modules = [
        torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(784, 10))
        for _ in range(args.peers)
    ]
    optimizers = [torch.optim.SGD(m.parameters(), lr=0.1) for m in modules]
    inputs = data.store.inputs.view(args.peers, -1, 28, 28)
    labels = data.store.labels.view(args.peers, -1)
    plain = min(plain_round(modules, optimizers, inputs, labels, 32) for _ in range(3))
    print(
        f"plain loop over modules, without mixing: {plain * args.rounds:.1f} s, "
        f"{plain / each:.1f} times the engine's"
    )
    write_table(
        "thousand_peers",
        [
            {
                "peers": args.peers,
                "round (s)": each,
                "peak (GB)": memory,
                "files (GB)": files,
                "plain loop": plain / each,
            }
        ],
    )


if __name__ == "__main__":
    main()
