"""CPU and wall time of sweeps in this checkout, compared with another checkout.

Each side is a fresh process in an empty folder, timed after two warm-up cases. With
several jobs, this checkout with one job is an additional side. Sides alternate, and
ratios are medians over repetitions. If the recorded kernels match, the script checks
that digests, all unlearned models and all rows except timings are identical; with
``--other-solvers``, only the digests. ``epsilons`` sweeps four values of epsilon with
three protocols and training to convergence. ``small`` is the sweep of ``sweep.py``,
with two independent cases per seed.

``one-more`` resumes a benchmark of ``newton-fisher`` with further values of epsilon. It
divides the CPU time per added value by that of one ``unlearn`` in the same process.

    python benchmarks/sweep_cost.py epsilons --seeds 3 --against ../other
    python benchmarks/sweep_cost.py small --seeds 100 --jobs 2 --against ../other
    python benchmarks/sweep_cost.py one-more --data mnist --peers 10 --turns 3
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from hashlib import sha256
from pathlib import Path

RESULTS = ("digests", "models", "rows")


def sweep_for(args):
    from sweep import sweep_of

    from dfl_unlearn.experiment.sweeps import Sweep

    if args.sweep == "small":
        return sweep_of(2 * args.seeds)
    return Sweep(
        base={
            "topology": {"use": "ring", "n": args.peers},
            "data": {"use": args.data},
            "training": {"converge": True},
            "forget": [{"kind": "samples", "peer": 3, "fraction": 0.2}],
            "unlearning": [{"use": p} for p in ("newton-fisher", "rr-du", args.third)],
        },
        axes={"unlearning.0.epsilon,unlearning.1.epsilon": [0.5, 1.0, 2.0, 4.0]},
        seeds=range(args.seeds),
    )


def cpu_seconds() -> float:
    """Return the CPU time of this process and its descendants, even exited ones."""
    import psutil

    here = psutil.Process()
    return sum(sum(p.cpu_times()[:4]) for p in (here, *here.children(recursive=True)))


def measure(args) -> dict:
    from sweep import sweep_of

    from dfl_unlearn.experiment.sweeps import failed_cases, run_sweep

    with tempfile.TemporaryDirectory() as warm, tempfile.TemporaryDirectory() as place:
        run_sweep(sweep_of(2), Path(warm, "sweep"), args.jobs)
        folder = Path(place, "sweep")
        start, began = cpu_seconds(), time.perf_counter()
        table = run_sweep(sweep_for(args), folder, args.jobs)
        cpu, wall = cpu_seconds() - start, time.perf_counter() - began
        if failures := failed_cases(folder):
            raise SystemExit(f"cases failed: {failures}")
        rows = [row for row in table.rows if row["metric"] != "cost-wall-seconds"]
        done = sorted(folder.glob("cases/*/done.json"))
        states = sorted(folder.glob("cases/*/outcomes/*/state.safetensors"))
        digests, models = (b"".join(map(Path.read_bytes, f)) for f in (done, states))
        manifests = map(Path.read_bytes, folder.glob("cases/*/manifest.json"))
        kernels = {json.loads(m)["info"]["arithmetic"]["kernel"] for m in manifests}
    return {
        "cases": len(done),
        "kernels": ", ".join(sorted(kernels)),
        "start": start,
        "cpu": cpu,
        "wall": wall,
        "digests": sha256(digests).hexdigest(),
        "models": sha256(models).hexdigest(),
        "rows": sha256(repr(rows).encode()).hexdigest(),
    }


def one_more_epsilon(args) -> None:
    """Print the median ratio of an added case to a stand-alone ``unlearn``."""
    import torch

    from dfl_unlearn import (
        ForgetRequest,
        NewtonFisher,
        PeerData,
        benchmark,
        simulate,
        unlearn,
    )

    def timed(call, *arguments, **options) -> float:
        began = time.process_time()
        call(*arguments, **options)
        return time.process_time() - began

    def sweep(count: int, folder: Path) -> float:
        return timed(
            benchmark,
            data=args.data,
            request=request,
            protocols=[NewtonFisher(epsilon=0.5 + k / 4) for k in range(count)],
            peers=args.peers,
            rounds=200,
            folder=folder,
            progress=False,
        )

    torch.set_num_threads(1)
    request, ratios = ForgetRequest.whole_peer(3), []
    data = PeerData.load(args.data, peers=args.peers)
    run = simulate("ring", data, "logistic", rounds=200)
    unlearn(run, request, NewtonFisher())  # warms up
    with tempfile.TemporaryDirectory() as place:
        sweep(2, Path(place, "sweep"))
        for turn in range(1, args.turns + 1):
            alone = timed(unlearn, run, request, NewtonFisher())
            each = sweep(2 + turn * args.added, Path(place, "sweep")) / args.added
            print(f"unlearn {alone:.3f} s, one more epsilon {each:.3f} s", flush=True)
            ratios.append(each / alone)
    print(f"one more epsilon against unlearn: {statistics.median(ratios):.2f} of CPU")


def measured_in(checkout: Path, jobs: int) -> dict:
    command = [sys.executable, __file__, *sys.argv[1:], f"--jobs={jobs}", "--inside"]
    environment = {**os.environ, "PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1"}
    # Workers of another version may import the package of the working folder.
    found = json.loads(subprocess.check_output(command, env=environment, cwd=checkout))
    print(
        f"{checkout}, jobs={jobs}: {found['cases']} cases, {found['cpu']:.1f} s of CPU "
        f"({found['cpu'] / found['cases']:.3f} each), {found['wall']:.1f} s of wall "
        f"time; imports and the first two cases {found['start']:.1f} s of CPU",
        flush=True,
    )
    return found


def compared(title: str, above: list[dict], below: list[dict], parts=RESULTS) -> bool:
    """Print the ratios of two sides; return whether results differ unexpectedly."""
    pairs = list(zip(above, below, strict=True))
    cpu, wall = ([a[part] / b[part] for a, b in pairs] for part in ("cpu", "wall"))
    differing = [p for p in parts if any(a[p] != b[p] for a, b in pairs)]
    results = f"same {', '.join(parts)}"
    if differing:
        results = f"{' and '.join(differing)} DIFFER"
    kernels = above[0]["kernels"], below[0]["kernels"]
    if kernels[0] != kernels[1]:
        differing, results = [], f"results of {' and '.join(kernels)} are not compared"
    spread = f" ({min(wall):.2f} to {max(wall):.2f})" if len(pairs) > 1 else ""
    print(
        f"{title}: {statistics.median(wall):.2f} of wall time{spread}, "
        f"{statistics.median(cpu):.2f} of CPU; {results}"
    )
    return bool(differing)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sweep", choices=["epsilons", "small", "one-more"])
    parser.add_argument("--against", type=Path, help="the root of another checkout")
    parser.add_argument(
        "--other-solvers",
        action="store_true",
        help="the other checkout has different unlearning defaults",
    )
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--turns", type=int, default=1, help="repetitions per side")
    parser.add_argument("--peers", type=int, default=8, help="not for small")
    parser.add_argument("--data", default="digits", help="not for small")
    parser.add_argument("--added", type=int, default=1, help="values, for one-more")
    parser.add_argument("--third", default="retrain", help="protocol, for epsilons")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.sweep == "one-more":
        if args.against or args.jobs != 1:
            parser.error("one-more: must run in this checkout, with one job")
        one_more_epsilon(args)
        return 0
    if args.inside:
        print(json.dumps(measure(args)))
        return 0
    if args.against and not (args.against / "dfl_unlearn").is_dir():
        parser.error(f"--against: must contain dfl_unlearn/, got {args.against}")
    here = Path(__file__).resolve().parents[1]
    alone, ours, theirs = [], [], []
    for _ in range(args.turns):
        if args.jobs > 1:
            alone.append(measured_in(here, 1))
        ours.append(measured_in(here, args.jobs))
        if args.against:
            theirs.append(measured_in(args.against.resolve(), args.jobs))
    differing = False
    if alone:
        differing |= compared(f"one job against {args.jobs}", alone, ours)
    if theirs:
        parts = ("digests",) if args.other_solvers else RESULTS
        differing |= compared("this checkout against the other", ours, theirs, parts)
    return differing


if __name__ == "__main__":
    raise SystemExit(main())
