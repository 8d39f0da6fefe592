"""Fraction of a run's time spent outside training and mixing.

1,000 peers on a random 4-regular graph train an MLP for 200 rounds in a run folder.
Every 20 rounds, a checkpoint is written and all peers are evaluated on 1,000 samples.
One peer's influence is then traced through all rounds. Prints the fraction of time
spent on neither local steps nor mixing.

    python benchmarks/whole_run.py
    python benchmarks/whole_run.py --rounds 40
"""

import argparse
import os
import tempfile
import time
from dataclasses import replace
from pathlib import Path

os.environ.setdefault("OMP_NUM_THREADS", "1")

from engine import BATCH, RATE, make_data
from tables import write_table

from dfl_unlearn import load_topology, simulate
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.engine.config import ExecutionConfig, LocalSteps, SimulationConfig
from dfl_unlearn.tracing.influence_trace import best_trace


class Rounds:
    """Callback that sums the time within rounds."""

    seconds = 0.0

    def on_round(self, info) -> None:
        self.seconds += info.seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--peers", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=200)
    args = parser.parse_args()
    data = make_data(args.peers)
    rows = make_data(5).store  # 1,000 held-out samples
    data = replace(data, test=TensorBatch(rows.inputs, rows.labels))
    topology = load_topology("random-regular", n=args.peers, degree=4)
    config = SimulationConfig(
        rounds=args.rounds,
        evaluate_every=20,
        local=LocalSteps(epochs=1, batch_size=BATCH, learning_rate=RATE),
    )
    inside = Rounds()
    with tempfile.TemporaryDirectory() as place:
        began = time.perf_counter()
        run = simulate(
            topology,
            data,
            "mlp",
            config,
            execution=ExecutionConfig(checkpoint_every=20),
            callbacks=[inside],
            folder=Path(place) / "run",
        )
        trained = time.perf_counter()
        trace = best_trace(run.record, topology, source=3)
        ended = time.perf_counter()
    share = 1 - inside.seconds / (ended - began)
    print(
        f"{args.rounds} rounds {inside.seconds:.1f} s, whole run "
        f"{ended - began:.1f} s, of which influence ({trace.mode}) "
        f"{ended - trained:.2f} s; outside training and mixing "
        f"{100 * share:.1f} %"
    )
    write_table(
        "whole_run",
        [
            {
                "peers": args.peers,
                "rounds": args.rounds,
                "rounds (s)": inside.seconds,
                "whole run (s)": ended - began,
                "share outside": share,
            }
        ],
    )


if __name__ == "__main__":
    main()
