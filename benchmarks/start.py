"""Startup times: imports, the overhead of a small sweep case, and the demo.

Every line except the small case's is a fresh process, timed externally. Importing torch
is the lower bound for any command that trains. The small case is that of ``sweep.py``;
its time includes retraining, two protocols, metrics, files and its part of the sweep's
tables.

With ``--mnist`` it compares the CPU time of the first load of MNIST with that of
importing torch instead, each time in a fresh process.

    python benchmarks/start.py [--mnist]
"""

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from sweep import sweep_of

from dfl_unlearn import run_sweep

IMPORTS = (
    "import dfl_unlearn",
    "import torch",
    "from dfl_unlearn import simulate, unlearn",
)
CASES = 20
LOADING = """
from time import process_time as now
began = now()
import torch
importing = now() - began
from dfl_unlearn import PeerData, simulate
began = now()
PeerData.load("mnist", peers=10)
print((now() - began) / importing)
"""


def seconds_of(arguments: list[str]) -> float:
    began = time.perf_counter()
    subprocess.run([sys.executable, *arguments], check=True, stdout=subprocess.DEVNULL)
    return time.perf_counter() - began


def small_case(place: Path) -> tuple[float, float]:
    """Return the mean seconds of a case, and of its training."""
    run_sweep(sweep_of(2), place / "warm", share=False)  # warm up the imports
    began = time.perf_counter()
    run_sweep(sweep_of(CASES), place / "small")
    whole = time.perf_counter() - began
    manifests = map(Path.read_bytes, place.glob("small/cases/*/manifest.json"))
    training = statistics.mean(json.loads(m)["info"]["seconds"] for m in manifests)
    return whole / CASES, training


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--mnist", action="store_true")
    args = parser.parse_args()
    if args.mnist:
        command = [sys.executable, "-c", LOADING]
        ratios = [float(subprocess.check_output(command)) for _ in range(args.repeats)]
        print(f"loading MNIST against importing torch: {statistics.median(ratios):.2f}")
        return
    with tempfile.TemporaryDirectory() as place:
        whole, training = small_case(Path(place))
        print(f"{whole - training:5.2f} s  a small case, excluding training")
        print(f"{training:5.2f} s  its training", flush=True)
        program = ["-m", "dfl_unlearn"]
        commands = {line: ["-c", line] for line in IMPORTS} | {
            "dfl-unlearn --help": [*program, "--help"],
            "dfl-unlearn demo": [*program, "demo", "--quiet", "--runs", place],
        }
        turns = [list(map(seconds_of, commands.values())) for _ in range(args.repeats)]
    for name, seconds in zip(commands, zip(*turns, strict=True), strict=True):
        print(f"{statistics.median(seconds):5.2f} s  {name}")


if __name__ == "__main__":
    main()
