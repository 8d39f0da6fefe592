"""Throughput of a sweep of small cases, in parallel against one process.

Both run the same cases in fresh folders, including the tables, and the script checks
that digests and rows are identical. ``--turns`` splits the cases into several sweeps,
since the speed of disks and shared cores varies over time; each sweep starts its own
workers. Imports are not timed, and the cost of a program's first parallel sweep is
printed separately. The speed-up of purely compute-bound processes is printed for
reference, since a virtual machine's cores may be threads of one physical core. A sweep
can exceed it, because its cases also wait for the disk.

    python benchmarks/sweep.py --cases 200 --jobs 2
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from dfl_unlearn.experiment.sweeps import Sweep, run_sweep
from dfl_unlearn.reporting.results.sweep_view import SweepView

BASE = {
    "topology": {"use": "ring", "n": 8},
    "model": {"use": "logistic"},
    "training": {"converge": False, "rounds": 20},
    "forget": [{"kind": "samples", "peer": 3, "fraction": 0.1}],
    "unlearning": [{"use": "newton-fisher"}, {"use": "fine-tune"}],
}
RATES = [0.05, 0.1]


SPIN = "x = 0\nfor i in range(20_000_000): x += i * i % 7"


def sweep_of(cases: int, turn: int = 0) -> Sweep:
    seeds = cases // len(RATES)
    return Sweep(
        base=BASE,
        axes={"training.local.learning_rate": RATES},
        seeds=range(turn * seeds, (turn + 1) * seeds),
    )


def measured(cases: int, turn: int, folder: Path, jobs: int):
    began = time.perf_counter()
    table = run_sweep(sweep_of(cases, turn), folder, jobs)
    seconds = time.perf_counter() - began
    print(f"jobs={jobs}: {seconds:6.1f} s, {cases / seconds:5.2f} cases/s", flush=True)
    rows = [row for row in table.rows if row["metric"] != "cost-wall-seconds"]
    digests = [case.digest for case in SweepView.open(folder).cases]
    return seconds, digests, sorted(repr(dict(row)) for row in rows)


def gain(jobs: int) -> float:
    """Return the parallel speed-up of purely compute-bound processes."""

    def spent(count: int) -> float:
        began = time.perf_counter()
        for running in [
            subprocess.Popen([sys.executable, "-c", SPIN]) for _ in range(count)
        ]:
            running.wait()
        return time.perf_counter() - began

    return jobs * spent(1) / spent(jobs)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", type=int, default=200)
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--turns", type=int, default=1)
    args = parser.parse_args()
    print(f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f} before the start")
    seconds, same = {1: 0.0, args.jobs: 0.0}, True
    each = args.cases // args.turns
    with tempfile.TemporaryDirectory() as place:
        run_sweep(sweep_of(2), Path(place) / "warm")  # warm up the imports
        began = time.perf_counter()
        run_sweep(sweep_of(2), Path(place) / "workers", args.jobs)
        print(f"the first two cases on workers: {time.perf_counter() - began:.1f} s")
        for turn in range(args.turns):
            found = {
                jobs: measured(each, turn, Path(place) / f"{jobs}-{turn}", jobs)
                for jobs in seconds
            }
            for jobs, (spent, *_) in found.items():
                seconds[jobs] += spent
            same &= found[1][1:] == found[args.jobs][1:]
            print(
                f"ratio {found[1][0] / found[args.jobs][0]:.2f}; speed-up of "
                f"compute-bound processes {gain(args.jobs):.2f}",
                flush=True,
            )
    print(
        f"{each * args.turns} cases: {seconds[1]:.1f} s one at a time, "
        f"{seconds[args.jobs]:.1f} s with {args.jobs} jobs, ratio "
        f"{seconds[1] / seconds[args.jobs]:.2f}; "
        f"results are {'the same' if same else 'NOT the same'}"
    )
    return 0 if same else 1


if __name__ == "__main__":
    raise SystemExit(main())
