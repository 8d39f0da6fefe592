"""Time spent on evaluation every ten rounds, and the error of its estimates.

The run uses default settings and shows progress. All time outside the rounds, from the
end of the first to the end of the last, counts as evaluation. Setup and teardown are
excluded, since they would lower the fraction.

``--errors`` compares the final estimates with evaluation on the full test set, and
times the latter against a large matrix product with as many multiplications.
``--overlap`` needs two cores: it times a round and an evaluation sequentially and in
two threads.

``--comparison FOLDER`` times ``print(compare(...))`` for ``small-cnn`` on MNIST,
with this checkout and with that of another version, in fresh processes on one thread.

    python benchmarks/evaluation.py --errors
    python benchmarks/evaluation.py --kernel compiled --test-on-training-rows
    python benchmarks/evaluation.py --comparison ../dfl-unlearn-0.2.0
"""

import argparse
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import numpy as np

from dfl_unlearn import (
    ExecutionConfig,
    PeerData,
    RecordPlan,
    SimulationConfig,
    TrainedRun,
    simulate,
)
from dfl_unlearn.engine.blas_threads import limited_threads
from dfl_unlearn.engine.rounds.evaluation_and_run_digest import (
    peer_scores,
    scores_and_consensus_distance,
)
from dfl_unlearn.engine.rounds.inline_backend import Inline
from dfl_unlearn.engine.scoring.sampled_estimate import ROWS, estimated_scores
from dfl_unlearn.rng import RngTree

COMPARISON = """
import time
from dfl_unlearn import ForgetRequest, PeerData, compare, simulate

run = simulate("ring", PeerData.load("mnist", peers=8), "small-cnn", rounds=10)
began = time.process_time()
print(compare(run, ForgetRequest.whole_peer(1), ["retrain", "fine-tune"]))
print(time.process_time() - began)
"""


class Stamps:
    """Callback that records the time within and between rounds."""

    def __init__(self) -> None:
        self.rounds: list[float] = []
        self.ends: list[float] = []

    def on_round(self, info) -> None:
        self.rounds.append(info.seconds)
        self.ends.append(time.perf_counter())

    @property
    def beside(self) -> float:
        return self.ends[-1] - self.ends[0] - sum(self.rounds[1:])


def timed(work, *args, **more):
    began = time.perf_counter()
    result = work(*args, **more)
    return time.perf_counter() - began, result


def errors(run: TrainedRun) -> None:
    """Print the errors of estimates and subsamples against the full test set."""
    given = run.model, run.state.params, run.data
    square = np.ones((2048, 2048), dtype=np.float32)
    pace = min(timed(np.matmul, square, square)[0] for _ in range(3)) / 2048**3
    seconds, true = timed(peer_scores, *given, rows="all")
    print(
        f"full test set: {seconds:.1f} s (one large product "
        f"{pace * len(run.data.test) * run.state.params.numel():.1f} s); mean "
        f"{true.mean():.4f}, worst {true.min():.4f}\nroot mean square errors in "
        "points: mean, per peer, worst peer"
    )
    ways = {
        "estimated, 10 seeds": [
            estimated_scores(*given, rng=RngTree(seed)) for seed in range(10)
        ],
        **{f"evaluate_rows={k}": [peer_scores(*given, rows=k)] for k in (ROWS, 2000)},
    }
    for name, found in ways.items():
        scores = np.array(found)
        off = scores.mean(1) - true.mean(), scores - true, scores.min(1) - true.min()
        print(f"  {name:20}", *(f"{100 * np.sqrt(np.mean(e**2)):6.2f}" for e in off))


def overlap(run: TrainedRun) -> None:
    """Print the saving of a second thread, which needs a copy of the state."""
    used, engine = run.info["arithmetic"], Inline()
    nothing = RecordPlan(parts=frozenset())
    config = replace(run.config, kernel=used["kernel"], record=nothing)
    setup = replace(run.setup, config=config)
    engine.start(setup, run.state)

    def in_turn(t: int) -> None:
        scores_and_consensus_distance(setup, engine.glance(), arithmetic=used)
        engine.advance(t)

    def together(t: int) -> None:
        with ThreadPoolExecutor(1) as pool:
            state = engine.gather()
            done = pool.submit(
                scores_and_consensus_distance, setup, state, arithmetic=used
            )
            engine.advance(t)
            done.result()

    rounds = range(run.state.round, run.state.round + 14, 2)
    pairs = [(timed(in_turn, t)[0], timed(together, t + 1)[0]) for t in rounds]
    one, two = np.median(pairs, axis=0)
    print(f"evaluation and round: sequential {one:.2f} s, two threads {two:.2f} s")


def comparison_seconds(checkout: Path) -> float:
    """Return the CPU time of a printed comparison with the package in a folder."""
    output = subprocess.check_output(
        [sys.executable, "-c", COMPARISON],
        cwd=checkout,
        env={**os.environ, "PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1"},
    )
    return float(output.split()[-1])


def comparison(other: Path, repeats: int) -> None:
    """Print the median CPU time of both versions, which share one core."""
    # Running at the same time, both meet the same changes in the processor's speed.
    if hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    checkouts = Path(__file__).resolve().parents[1], other.resolve()
    with ThreadPoolExecutor(2) as pool:
        seconds = [[*pool.map(comparison_seconds, checkouts)] for _ in range(repeats)]
    ours, theirs = np.median(seconds, axis=0)
    print(
        f"print(compare(...)), CPU time, median of {repeats}: {ours:.1f} s, other "
        f"version {theirs:.1f} s, ratio {ours / theirs:.2f}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--peers", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=SimulationConfig.rounds)
    parser.add_argument("--data", default="mnist")
    parser.add_argument("--network", default="ring")
    parser.add_argument("--kernel", default="auto")
    for flag in ("--test-on-training-rows", "--errors", "--overlap"):
        parser.add_argument(flag, action="store_true")
    parser.add_argument("--comparison", type=Path, metavar="FOLDER")
    parser.add_argument("--repeats", type=int, default=3, help="of --comparison")
    args = parser.parse_args()
    if args.comparison:
        if not (args.comparison / "dfl_unlearn").is_dir():
            parser.error("--comparison: must be a folder that contains dfl_unlearn/")
        comparison(args.comparison, args.repeats)
        return
    data, stamps = PeerData.load(args.data, peers=args.peers), Stamps()
    if args.test_on_training_rows:
        data = replace(data, test=data.store)
    config = SimulationConfig.plain(rounds=args.rounds, kernel=args.kernel)
    shown = ExecutionConfig(progress=True)
    run = simulate(
        args.network, data, "logistic", config, execution=shown, callbacks=[stamps]
    )
    share = stamps.beside / (stamps.beside + sum(stamps.rounds))
    print(
        f"{run}\nkernel {run.info['arithmetic']['kernel']}: a round "
        f"{np.mean(stamps.rounds):.3f} s, an evaluation "
        f"{stamps.beside / len(run.history.rounds):.3f} s, {share:.1%} of the run"
    )
    with limited_threads(1):
        if args.errors:
            errors(run)
        if args.overlap:
            overlap(run)


if __name__ == "__main__":
    main()
