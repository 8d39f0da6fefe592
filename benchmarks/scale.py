"""Time and memory of softmax regression with 100,000 peers on one machine.

MNIST has too few images for so many peers, so each samples its images with replacement.
Settings are the defaults. Needs 8 GB, or more with a run folder; Linux only.

    DFL_UNLEARN_DATA=... python benchmarks/scale.py
    DFL_UNLEARN_DATA=... python benchmarks/scale.py --network ring --folder runs/large
"""

import argparse

import numpy as np
import torch
from evaluation import Stamps, timed
from memory import own_peak
from tables import write_table

from dfl_unlearn import (
    ExecutionConfig,
    PeerData,
    SimulationConfig,
    load_topology,
    simulate,
)
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.training.memory_estimate import (
    peak_training_memory,
    resident_memory,
)


def drawn(source: PeerData, peers: int, rows: int) -> PeerData:
    """Return peers that each hold a random sample of the source's data."""
    store, test = source.store, source.test
    index = RngTree(0).numpy("data-split").integers(len(store), size=(peers, rows))
    index = torch.from_numpy(index)
    parts = list(zip(store.inputs[index], store.labels[index], strict=True))
    return PeerData.from_tensors(parts, (test.inputs, test.labels))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--peers", type=int, default=100_000)
    parser.add_argument("--rows", type=int, default=6, help="samples per peer")
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--data", default="mnist")
    parser.add_argument("--network", default="random-regular")
    parser.add_argument("--kernel", default="auto")
    parser.add_argument("--folder")
    args = parser.parse_args()
    source, stamps = PeerData.load(args.data, peers=1), Stamps()
    before = resident_memory()
    to_deal, data = timed(drawn, source, args.peers, args.rows)
    to_link, network = timed(load_topology, args.network, n=args.peers)
    config = SimulationConfig.plain(rounds=args.rounds, kernel=args.kernel)
    shown, held = ExecutionConfig(progress=True), resident_memory()
    seconds, run = timed(
        simulate,
        *(network, data, "logistic", config),
        execution=shown,
        callbacks=[stamps],
        folder=args.folder,
    )
    estimate = peak_training_memory(
        data, run.model, config, shown, stored=bool(args.folder)
    )
    figures = {
        "data (s)": to_deal,
        "network (s)": to_link,
        "start and end of training (s)": seconds - sum(stamps.rounds) - stamps.beside,
        "rounds (s)": sum(stamps.rounds),
        "evaluations and checkpoints (s)": stamps.beside,
        "rounds a second": float(1 / np.median(stamps.rounds)),
        "peak (GB)": own_peak() / 1e9,
        "estimated (GB)": (held + estimate.bytes_to_allocate) / 1e9,
        "a peer (kB)": (own_peak() - before) / args.peers / 1e3,
    }
    print(f"{run}\nkernel    {run.info['arithmetic']['kernel']}")
    print(*(f"{name:32}{value:8.2f}" for name, value in figures.items()), sep="\n")
    write_table("scale", [{"peers": args.peers, **figures}])


if __name__ == "__main__":
    main()
