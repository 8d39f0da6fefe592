"""CPU time of studies of many small runs, and of their training against a batched loop.

    python benchmarks/studies.py training --peers 9 16 49 100
    python benchmarks/studies.py digits ring mnist --against ../other
    python benchmarks/studies.py faults private networks --against ../other

``training`` times ``simulate`` with default settings on a ring, including its
evaluations, against ``others/batched_loop_side.py`` for the same steps. The other names
are the functions below. Each repetition of one is a fresh process on one thread, and
its time includes the imports. With ``--against``, the checkouts alternate and the ratio
is the median over the repetitions. The C library must be cached, as after any large
run. ``mnist`` needs ``DFL_UNLEARN_DATA``.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from statistics import median

if __name__ == "__main__":
    os.environ.update({f"{x}_NUM_THREADS": "1" for x in ("OMP", "MKL", "OPENBLAS")})
    os.environ["DFL_UNLEARN_PROGRESS"] = "0"

import dfl_unlearn as dfl

PROTOCOLS = ["newton-fisher", "rr-du", "fast-retrain", "retrain"]
TOPOLOGIES = ["ring", "torus", "star", "complete"]


def unlearning_study(topology, data, model, protocols, **settings) -> None:
    """Forget a peer, trace its influence, print the table and draw it."""
    result = dfl.benchmark(
        topology,
        data,
        model,
        request=dfl.ForgetRequest.whole_peer(3),
        protocols=protocols,
        metrics=["front-time"],
        folder="study",
        **settings,
    )
    print(result)
    result.plot("study.pdf")


def digits() -> None:
    """Four topologies, two sizes and two seeds, with four protocols."""
    unlearning_study(
        TOPOLOGIES, "digits", "logistic", PROTOCOLS, peers=[9, 16], seeds=[0, 1]
    )


def ring() -> None:
    """One ring of 100 peers, where the influence front never arrives."""
    unlearning_study("ring", "digits", "logistic", PROTOCOLS, peers=100)


def mnist() -> None:
    """An MLP on 6,000 images, with nine peers in two topologies."""
    whole = dfl.PeerData.load("mnist", peers=1)
    train, test = whole.store, whole.test
    peers = [(train.inputs[i:6000:9], train.labels[i:6000:9]) for i in range(9)]
    data = dfl.PeerData.from_tensors(peers, (test.inputs[:2000], test.labels[:2000]))
    unlearning_study(TOPOLOGIES[:2], data, "mlp", PROTOCOLS)


def faults() -> None:
    """Training and retraining of 16 peers under three fault plans."""
    data = dfl.PeerData.load("digits", peers=16)
    churn, loss = dfl.MarkovChurn(p_leave=0.05, p_return=0.3), dfl.MessageLoss(p=0.2)
    usual = dfl.converging(data, "logistic")
    configs = [
        replace(usual, faults=dfl.FaultPlan(models=models))
        for models in ((churn,), (loss,), (churn, loss))
    ]
    unlearning_study(TOPOLOGIES[:2], data, "logistic", ["retrain"], config=configs)


def private() -> None:
    """Private training of 49 peers: two topologies, four budgets and two seeds."""
    data = dfl.PeerData.load("digits", peers=49)
    trainers = [dfl.DpGossip(epsilon=epsilon) for epsilon in (2, 4, 8, 16)]
    configs = [dfl.converging(data, "logistic", trainer=each) for each in trainers]
    print(
        dfl.benchmark(
            TOPOLOGIES[:2], data, config=configs, seeds=[0, 1], folder="study"
        )
    )


def networks() -> None:
    """Five rounds of 200 small CNNs, and the printed comparison of two protocols."""
    data, config = (
        dfl.PeerData.load("digits", peers=200),
        dfl.SimulationConfig(rounds=5, local=dfl.LocalSteps(), evaluate_every=10),
    )
    run = dfl.simulate("ring", data, "small-cnn", config)
    print(dfl.compare(run, dfl.ForgetRequest.whole_peer(3), ["fine-tune", "retrain"]))


STUDIES = {f.__name__: f for f in (digits, ring, mnist, faults, private, networks)}


def timed(function, *arguments):
    began = time.process_time()
    result = function(*arguments)
    return time.process_time() - began, result


def against_batched_loop(peers: int, args: argparse.Namespace) -> None:
    from others.batched_loop_side import repeat_training

    given = "ring", dfl.PeerData.load(args.data, peers=peers), args.model
    repeat_training(dfl.simulate(*given, rounds=2))  # imports
    pairs = []
    for _ in range(args.repeats):
        ours, run = timed(dfl.simulate, *given)
        theirs, accuracy = timed(repeat_training, run)
        pairs.append((ours, theirs))
    print(
        f"{peers} peers, kernel {run.info['arithmetic']['kernel']}: "
        f"{described(pairs, 'batched loop')}; accuracy "
        f"{run.history.accuracy[-1].mean():.3f} and {accuracy:.3f}",
        flush=True,
    )


def described(pairs: list[tuple[float, float]], other: str) -> str:
    ours, theirs = map(median, zip(*pairs, strict=True))
    ratios = sorted(a / b for a, b in pairs)
    return (
        f"{ours:.2f} s, {other} {theirs:.2f} s, ratio {median(ratios):.2f} "
        f"({ratios[0]:.2f} to {ratios[-1]:.2f})"
    )


def study_seconds(name: str, checkout: Path) -> float:
    """Return the CPU time of a process that runs a study with a checkout's package."""
    command = [sys.executable, Path(__file__).resolve(), name, "--inside"]
    environment = {**os.environ, "PYTHONPATH": str(checkout.resolve())}
    with tempfile.TemporaryDirectory() as folder:
        output = subprocess.check_output(command, cwd=folder, env=environment)
    return float(output.split()[-1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("names", nargs="+", choices=["training", *STUDIES])
    add("--against", type=Path, help="the root of another checkout")
    add("--repeats", type=int, default=3)
    add("--peers", type=int, nargs="+", default=[49, 100], help="for training")
    add("--data", default="digits", help="for training")
    add("--model", default="logistic", choices=["logistic", "mlp"], help="for training")
    add("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.against and not (args.against / "dfl_unlearn").is_dir():
        parser.error(f"--against: must contain dfl_unlearn/, got {args.against}")
    here, repeats = Path(__file__).resolve().parents[1], range(args.repeats)
    for name in args.names:
        if name == "training":
            for peers in args.peers:
                against_batched_loop(peers, args)
        elif args.inside:
            STUDIES[name]()
            print(time.process_time())
        elif args.against:
            pairs = [
                (study_seconds(name, here), study_seconds(name, args.against))
                for _ in repeats
            ]
            print(f"{name}: {described(pairs, 'other checkout')}", flush=True)
        else:
            seconds = median(study_seconds(name, here) for _ in repeats)
            print(f"{name}: {seconds:.2f} s", flush=True)


if __name__ == "__main__":
    main()
