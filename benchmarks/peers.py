"""Speed comparison with gossipy, decentralizepy, Flower and a plain loop.

    python benchmarks/peers.py --write           # the table of measurements.md
    python benchmarks/peers.py softmax mlp --against gossipy,loop

Every side trains on the same data from the same initial model, in a separate process
pinned to the comparison's cores. The sides alternate, and the result is the median
ratio over repetitions; it counts only if both learned the same model. This package uses
its default settings and plans 200 rounds, of which the first few are timed. See
measurements.md for the rules.

Programs that are not installed are skipped. decentralizepy's peers exchange pickles
over ports of 127.0.0.1, so use a machine whose other users you trust.
"""

import argparse
import os
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, get_args

if __name__ == "__main__":  # for all sides; see engine.py on OPENBLAS_CORETYPE
    os.environ.update({f"{x}_NUM_THREADS": "1" for x in ("OMP", "MKL", "OPENBLAS")})
    os.environ.pop("OPENBLAS_CORETYPE", None)

import numpy as np
from processes import call_in_new_process
from tables import with_lines, write_table

from dfl_unlearn.engine.available_resources import cores
from dfl_unlearn.engine.config import KernelName

PAGE = Path(__file__).resolve().with_name("measurements.md")
HEAD = (
    "| model | against | peers | cores | kernel | their ms per round "
    "| our ms per round | their accuracy | our accuracy | speed-up | lowest "
    "| highest |\n" + "| --- " * 12 + "|\n"
)
OURS, LOOP = "ours", "loop"
SOURCES = {
    "gossipy": "see https://github.com/makgyver/gossipy (its release 0.0.1 is too old)",
    "decentralizepy": "see https://github.com/sacs-epfl/decentralizepy",
    "flower": "pip install flwr",
}
# Tolerances, since each program shuffles differently.
ACCURACY_APART, MODELS_APART = 0.1, 0.2


@dataclass(frozen=True)
class Race:
    """One job and the programs that it is compared with.

    Attributes:
        model: A name for ``others.job.module_of``.
        peers: N.
        against: The programs to compare with.
        rounds: Rounds per side; the first is not timed.
        rows: Samples per peer.
        cores: Cores available to each side.
        workers: Workers of this package; 1 is a single process.
        turns: Repetitions per side.
    """

    model: str
    peers: int
    against: tuple[str, ...]
    rounds: int = 4
    rows: int = 200
    cores: int = 1
    workers: int = 1
    turns: int = 3


LARGE = {"cores": 2, "workers": 2, "turns": 1}
RACES = {
    "softmax": Race("softmax", 100, ("gossipy", LOOP, "decentralizepy"), 8),
    "mlp": Race("mlp", 100, ("gossipy", LOOP, "decentralizepy"), 6),
    "cnn": Race("cnn", 16, ("gossipy", LOOP, "decentralizepy"), 7),
    "small-cnn": Race("small-cnn", 16, ("gossipy", LOOP)),
    "tanh": Race("tanh", 16, (LOOP,), 8),
    "lenet": Race("lenet", 16, (LOOP,)),
    "gru": Race("gru", 16, (LOOP,)),
    "lstm": Race("lstm", 16, (LOOP,)),
    "prelu": Race("prelu", 16, (LOOP,), 8),
    "prelu-drop": Race("prelu-drop", 16, (LOOP,), 8),
    "separable": Race("separable", 16, (LOOP,), 8),
    "transformer": Race("transformer", 16, (LOOP,)),
    "transformer-drop": Race("transformer-drop", 16, (LOOP,)),
    "resnet8": Race("resnet8", 16, (LOOP,), rows=32),
    "softmax-100": Race("softmax", 100, ("flower",), 6, cores=2),
    "softmax-1000": Race("softmax", 1000, ("flower",), **LARGE),
    "mlp-1000": Race("mlp", 1000, ("gossipy",), **LARGE),
}


@dataclass(frozen=True, kw_only=True)
class Turn:
    """Measurements of one repetition of one side.

    Attributes:
        seconds: Median time per round, excluding the first.
        first_s: Time until the first round ends, including startup and compilation.
        accuracy: Test accuracy of the peers' mean model.
        moved: That model minus the initial parameters, ``(P,)``.
        kernel: The kernel that ran, on this package's side.
    """

    seconds: float
    first_s: float
    accuracy: float
    moved: np.ndarray
    kernel: str = ""


def side_of(who: str, race: Race, args: argparse.Namespace) -> tuple[Any, dict]:
    """Import a side; return its module and the options of its ``race``."""
    options = {}
    if who == OURS:
        from others import own_side as side

        options = {
            "planned": args.planned,
            "kernel": args.kernel,
            "workers": race.workers,
        }
    elif who == "gossipy":
        from others import gossipy_side as side
    elif who == "decentralizepy":
        from others import decentralizepy_side as side

        options = {"port": args.port}
    elif who == "flower":
        from others import flower_side as side

        options = {"cores": race.cores}
    else:
        from others import loop_side as side
    return side, options


def take_turn(who: str, race: Race, args: argparse.Namespace) -> Turn:
    """Train one side in this process."""
    from others.job import Job

    side, options = side_of(who, race, args)
    job = Job.of(race.model, race.peers, rounds=race.rounds, rows=race.rows)
    began = time.perf_counter()
    ends, params, *kernel = side.race(job, **options)
    return Turn(
        seconds=float(np.median(np.diff(ends))),
        first_s=ends[0] - began,
        accuracy=job.accuracy(params.mean(0)),
        moved=(params.mean(0) - job.first).numpy(),
        kernel="".join(kernel),
    )


def in_new_process(who: str, race: Race, args: argparse.Namespace) -> Turn:
    """Train one side in a fresh process."""
    return call_in_new_process(take_turn, who, race, args, cores=race.cores)


def compared(theirs: list[Turn], ours: list[Turn]) -> dict[str, Any]:
    """Return the summary statistics of two sides' repetitions."""
    pairs, norm = list(zip(theirs, ours, strict=True)), np.linalg.norm
    ratios = [a.seconds / b.seconds for a, b in pairs]
    apart = float(np.max([norm(a.moved - b.moved) / norm(b.moved) for a, b in pairs]))
    alike = all(abs(a.accuracy - b.accuracy) <= ACCURACY_APART for a, b in pairs)
    figures = {
        "kernel": ours[0].kernel,
        "ratio": median(ratios),
        "least": min(ratios),
        "most": max(ratios),
        "models_apart": apart,
        "same_work": alike and apart <= MODELS_APART,
    }
    for whose, turns in (("their", theirs), ("our", ours)):
        figures[f"{whose}_ms"] = 1e3 * median(turn.seconds for turn in turns)
        figures[f"{whose}_first_s"] = median(turn.first_s for turn in turns)
        figures[f"{whose}_accuracy"] = median(turn.accuracy for turn in turns)
    return figures


def run(name: str, args: argparse.Namespace) -> Iterator[dict[str, Any]]:
    """Yield a row per competing program: its results, or why it was skipped."""
    race = RACES[name]
    theirs, ours = {who: [] for who in race.against if who in args.against}, []
    skipped = {}
    if cores() < race.cores:
        skipped = dict.fromkeys(theirs, f"needs {race.cores} cores, has {cores()}")
    for _ in range(args.turns or race.turns):
        for who in [who for who in theirs if who not in skipped]:
            try:
                theirs[who].append(in_new_process(who, race, args))
            except ImportError as error:
                if who not in SOURCES:
                    raise
                skipped[who] = f"{error}; {SOURCES[who]}"
        if len(skipped) < len(theirs):
            ours.append(in_new_process(OURS, race, args))
    for who, turns in theirs.items():
        found = {"skipped": skipped[who]} if who in skipped else compared(turns, ours)
        yield {"race": name, "against": who, **found}


def line_of(row: dict[str, Any]) -> str:
    """Return a row of the Markdown table."""
    race = RACES[row["race"]]
    cells = [row["race"], row["against"], f"{race.peers:,}", race.cores]
    if "skipped" in row:
        cells += [*[""] * 5, f"skipped: {row['skipped']}", "", ""]
    else:
        ratios = [f"{row[key]:.3g}" for key in ("ratio", "least", "most")]
        if row["least"] == row["most"]:
            ratios[1:] = "", ""
        if not row["same_work"]:
            apart = f"not the same work: models {row['models_apart']:.0%} apart"
            ratios = [apart, "", ""]
        cells += [
            row["kernel"],
            f"{row['their_ms']:.0f}",
            f"{row['our_ms']:.1f}",
            f"{row['their_accuracy']:.3f}",
            f"{row['our_accuracy']:.3f}",
            *ratios,
        ]
    return f"| {' | '.join(map(str, cells))} |"


def with_rows(page: str, rows: list[dict[str, Any]]) -> str:
    """Return the document with these rows updated in its table."""
    order = [(name, who) for name, race in RACES.items() for who in race.against]
    return with_lines(page, HEAD, [line_of(row) for row in rows], order)


def arguments(given: list[str] | None) -> argparse.Namespace:
    """Parse and validate the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add, others = parser.add_argument, [LOOP, *SOURCES]
    add("races", nargs="*", default=list(RACES), help=", ".join(RACES))
    add("--against", type=lambda s: s.split(","), default=others, help=",".join(others))
    add("--cores", type=int, choices=(1, 2), help="only jobs with this core count")
    add("--turns", type=int, help="repetitions (default 3; 1 for the longest jobs)")
    add("--planned", type=int, default=200, help="rounds that this package plans")
    add("--kernel", default="auto", choices=get_args(KernelName))
    add("--port", type=int, default=21000, help="first of decentralizepy's 201 ports")
    add("--write", action="store_true", help="update the table in measurements.md")
    args = parser.parse_args(given)
    for what, names, known in (
        ("races", args.races, RACES),
        ("--against", args.against, others),
    ):
        if unknown := [name for name in names if name not in known]:
            parser.error(
                f"{what}: must be among {', '.join(known)}, got {unknown[0]!r}"
            )
    args.races = [
        name
        for name in args.races
        if args.cores in (None, RACES[name].cores)
        and set(RACES[name].against) & set(args.against)
    ]
    if not args.races:
        parser.error("races: none fits --against and --cores; leave one of them out")
    if args.turns is not None and args.turns < 1:
        parser.error(f"--turns: must be at least 1, got {args.turns}")
    if args.planned < (least := max(RACES[name].rounds for name in args.races)):
        parser.error(f"--planned: must be at least {least}, got {args.planned}")
    if args.write and (args.kernel, args.planned) != (
        "auto",
        parser.get_default("planned"),
    ):
        parser.error("--write: needs the defaults; omit --kernel and --planned")
    if args.write and HEAD not in PAGE.read_text("utf-8"):
        parser.error(f"--write: {PAGE} must have a table that begins with\n{HEAD}")
    return args


def main(given: list[str] | None = None) -> None:
    args, rows = arguments(given), []
    print(f"Our times are for the first of {args.planned} planned rounds.\n")
    print(HEAD, end="", flush=True)
    for name in args.races:
        for row in run(name, args):
            print(line_of(row), flush=True)
            if "skipped" not in row:
                rows.append(row)
            if args.write and row.get("same_work"):
                PAGE.write_text(with_rows(PAGE.read_text("utf-8"), [row]), "utf-8")
    if rows:
        write_table("peers", rows)
    if not all(row["same_work"] for row in rows):
        sys.exit(
            "two sides did not learn the same model, so their times are not comparable"
        )


if __name__ == "__main__":
    main()
