"""Time from data in memory to the final table, against plain PyTorch and gossipy.

    python benchmarks/whole_job.py --write     # the tables of measurements.md
    python benchmarks/whole_job.py --models mlp --against none    # only our phases
    python benchmarks/whole_job.py --measure evaluation
    python benchmarks/whole_job.py --measure inference

The job trains on MNIST with default settings on a random 4-regular graph, forgets one
peer by retraining, and formats the comparison table. The other programs repeat its
work: the same partition, initial model, steps, learning rates and curve points,
retraining without a curve, and the accuracy of every peer's original and retrained
model on the forget, test and retain samples. Only the batch order differs. A speed-up
is reported if all six mean accuracies agree within 0.02.

Every repetition of a side runs in a fresh process on one core, after a tiny job that
loads the libraries and compiled kernels. The sides alternate, and times are medians of
CPU time. Each side's results are stored in runs/benchmarks/whole_job/; ``--reuse``
takes those of the other programs from there if the work is the same. gossipy is
skipped if it is not installed.

``--measure evaluation`` prints the share of evaluation in ``simulate`` for each model
of the zoo. ``--measure inference`` times ``Predictor`` against the torch module.
"""

import argparse
import copy
import json
import os
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from statistics import median

if __name__ == "__main__":  # for all sides; see engine.py on OPENBLAS_CORETYPE
    os.environ.update({f"{x}_NUM_THREADS": "1" for x in ("OMP", "MKL", "OPENBLAS")})
    os.environ.pop("OPENBLAS_CORETYPE", None)

import torch
from others.unlearning_job import SETS, Work, as_tensors, train_forget_and_score
from peers import LOOP, OURS, PAGE, SOURCES
from phases import CURVE, PHASES, Profile
from processes import call_in_new_process
from tables import with_lines
from torch import Tensor, nn

from dfl_unlearn import (
    EvaluationView,
    FlatModel,
    ForgetRequest,
    PeerData,
    ProtocolComparison,
    Topology,
    compare,
    load_topology,
    simulate,
    zoo,
)
from dfl_unlearn.engine.scoring.inference import Predictor, row_blocks
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.training.loop import initial_params

PEERS = {"logistic": 100, "mlp": 100, "small-cnn": 16}
OTHERS = (LOOP, "gossipy")
FORGOTTEN = 1
TOLERANCE = 0.02  # of the final accuracies, since each program shuffles differently
ZOO_PEERS = 10
RESULTS = Path("runs/benchmarks/whole_job")
HEAD = (
    "| model | against | peers | their seconds | our seconds | their test accuracy "
    "| our test accuracy | speed-up |\n" + "| --- " * 8 + "|\n"
)
PHASES_HEAD = f"| model | seconds | {' | '.join(PHASES)} |\n" + "| --- " * 8 + "|\n"


@dataclass(frozen=True)
class Job:
    """A model of the zoo and the size of its job.

    Attributes:
        model: The registered name.
        peers: N.
        rounds: Rounds; None is the default of ``simulate``.
        rows: Training samples per peer; None uses all. The test set shrinks in
            proportion.
    """

    model: str
    peers: int
    rounds: int | None = None
    rows: int | None = None

    def inputs(self) -> tuple[Topology, PeerData]:
        """Return the graph and the data."""
        data = PeerData.load("mnist", peers=self.peers)
        if self.rows is not None:
            own = [data.local(i) for i in range(data.n)]
            count = max(1, len(data.test) * self.rows // len(own[0]))
            data = PeerData.from_tensors(
                [(x.inputs[: self.rows], x.labels[: self.rows]) for x in own],
                test=(data.test.inputs[:count], data.test.labels[:count]),
            )
        return load_topology("random-regular", n=self.peers, degree=4), data

    def tiny(self) -> Job:
        """Return the job that warms up a process."""
        return replace(self, peers=6, rounds=1, rows=16)


@dataclass(frozen=True, kw_only=True)
class Result:
    """One repetition of one side.

    Attributes:
        seconds: CPU time of the job.
        scores: Final accuracies, keyed by table row and set, e.g. ``retrain test``.
        curve: Test accuracy at the evaluated rounds. Both are means over the peers.
        phases: Fraction of the time in each phase, on this package's side.
        other: The largest parts of the phase ``other``, by function.
    """

    seconds: float
    scores: dict[str, float]
    curve: list[float]
    phases: dict[str, float] = field(default_factory=dict)
    other: dict[str, float] = field(default_factory=dict)


def work_of(comparison: ProtocolComparison) -> Work:
    """Return the settings and evaluation samples that a comparison used."""
    run, view = comparison.run, EvaluationView.of(comparison["retrain"])
    config, local = run.config, run.config.local
    if (local.optimizer, local.epochs, local.clip_norm) != ("sgd", None, None):
        raise NotImplementedError(f"the other programs take only SGD steps: {local}")
    sets = {name: view.rows(name) for name in SETS}
    sets["curve"] = run.curve_test_set
    return Work(
        first=initial_params(run.model, 0, config, run.rng).numpy(),
        rates=tuple(float(local.rate(t, config.rounds)) for t in range(config.rounds)),
        steps=local.steps,
        batch_size=local.batch_size,
        momentum=local.momentum,
        weight_decay=local.weight_decay + run.model.l2,
        forgotten=FORGOTTEN,
        curve_rounds=tuple(run.history.rounds.tolist()),
        sets={name: (x.inputs.numpy(), x.labels.numpy()) for name, x in sets.items()},
    )


def run_ours(job: Job) -> tuple[Result, Work]:
    """Run and profile this package's side."""
    topology, data = job.inputs()
    began = time.process_time()
    with Profile() as profile:
        run = simulate(topology, data, job.model, rounds=job.rounds)
        comparison = compare(run, ForgetRequest.whole_peer(FORGOTTEN), ["retrain"])
        table = comparison.to_frame()  # printing would add a membership attack
    seconds = time.process_time() - began
    result = Result(
        seconds=seconds,
        scores={
            f"{row} {name}": float(table.loc[row, f"{name}-accuracy"])
            for row in ("before", "retrain")
            for name in SETS
        },
        curve=run.history.accuracy.mean(1).tolist(),
        phases=profile.shares(),
        other=profile.largest_other(),
    )
    return result, work_of(comparison)


def torch_module(model: FlatModel, params: Tensor) -> nn.Module:
    """Return a model's torch module with these parameters, ``(P,)``."""
    module = copy.deepcopy(model.standalone(params))
    module.load_state_dict(model.state_dict(params))
    return module


def run_theirs(who: str, job: Job, work: Work) -> Result:
    """Run another program's side."""
    if who == LOOP:
        from others.loop_side import train_peers
    else:
        from others.gossipy_side import train_peers

    topology, data = job.inputs()
    model = zoo.build(job.model, input_shape=(28, 28), num_classes=10)
    module = torch_module(model, torch.from_numpy(work.first))
    began = time.process_time()
    scores, curve = train_forget_and_score(
        train_peers, work, data=data, topology=topology, module=module
    )
    return Result(seconds=time.process_time() - began, scores=scores, curve=curve)


def warm_ours(job: Job) -> tuple[Result, Work]:
    """Run this package's side after a warm-up."""
    run_ours(job.tiny())
    return run_ours(job)


def warm_theirs(who: str, job: Job, work: Work) -> Result:
    """Run another program's side after a warm-up."""
    few = {name: (x[:16], y[:16]) for name, (x, y) in work.sets.items()}
    tiny = replace(work, rates=work.rates[:1], curve_rounds=(1,), sets=few)
    run_theirs(who, job.tiny(), tiny)
    return run_theirs(who, job, work)


def results_file(who: str, job: Job, work: Work) -> Path:
    """Return the file of a side's results; its name identifies the work."""
    return RESULTS / f"{job.model}-{job.peers}-{who}-{work.digest()[:12]}.json"


def store(place: Path, results: list[Result]) -> None:
    """Write a side's repetitions to a file."""
    place.parent.mkdir(parents=True, exist_ok=True)
    place.write_text(json.dumps([asdict(each) for each in results], indent=1), "utf-8")


def run_sides(job: Job, args: argparse.Namespace) -> dict[str, list[Result]]:
    """Return the repetitions of this package and of every available program."""
    found: dict[str, list[Result]] = {}
    pending = list(args.against)

    def add(who: str, result: Result, work: Work) -> None:
        found.setdefault(who, []).append(result)
        store(results_file(who, job, work), found[who])
        print(f"{job.model}, {who}: {result.seconds:.1f} s", flush=True)

    for _ in range(args.repeats):
        result, work = call_in_new_process(warm_ours, job)
        add(OURS, result, work)
        for who in list(pending):
            place = results_file(who, job, work)
            if args.reuse and who not in found and place.exists():
                found[who] = [Result(**x) for x in json.loads(place.read_text("utf-8"))]
                print(f"{job.model}, {who}: read from {place}")
                pending.remove(who)
                continue
            try:
                add(who, call_in_new_process(warm_theirs, who, job, work), work)
            except ImportError as error:
                if who not in SOURCES:
                    raise
                print(f"{job.model}, {who}: skipped: {error}; {SOURCES[who]}")
                pending.remove(who)
    return found


def same_scores(theirs: list[Result], ours: list[Result]) -> bool:
    """Return whether all final scores agree within ``TOLERANCE``."""
    return all(
        abs(a.scores[key] - value) <= TOLERANCE
        for a in theirs
        for b in ours
        for key, value in b.scores.items()
    )


def comparison_line(job: Job, who: str, found: dict[str, list[Result]]) -> str:
    """Return a line of the table that begins with ``HEAD``."""
    sides = found[who], found[OURS]
    theirs, ours = (median(each.seconds for each in side) for side in sides)
    scores = [f"{side[0].scores['retrain test']:.3f}" for side in sides]
    ratio = f"{theirs / ours:.3g}" if same_scores(*sides) else "final scores differ"
    cells = job.model, who, job.peers, f"{theirs:.1f}", f"{ours:.1f}", *scores, ratio
    return f"| {' | '.join(map(str, cells))} |"


def phases_line(job: Job, ours: list[Result]) -> str:
    """Return a line of the table that begins with ``PHASES_HEAD``."""
    shares = [f"{100 * median(x.phases[p] for x in ours):.0f} %" for p in PHASES]
    seconds = median(each.seconds for each in ours)
    return f"| {job.model} | {seconds:.1f} | {' | '.join(shares)} |"


def measure_job(args: argparse.Namespace) -> None:
    """Print both tables, and with ``--write`` update them in the documentation."""
    lines, phases, agree = [], [], True
    for name in args.models:
        job = Job(name, args.peers or PEERS[name], args.rounds, args.rows)
        found = run_sides(job, args)
        parts = (f"{key} {100 * x:.1f} %" for key, x in found[OURS][0].other.items())
        print(f"{name}, largest parts of 'other':", *parts, sep="\n  ")
        phases.append(phases_line(job, found[OURS]))
        own = {who: comparison_line(job, who, found) for who in found if who != OURS}
        lines += own.values()
        valid = [own[who] for who in own if same_scores(found[who], found[OURS])]
        agree &= len(valid) == len(own)
        if args.write:
            order = [(model, who) for model in PEERS for who in OTHERS]
            page = with_lines(PAGE.read_text("utf-8"), HEAD, valid, order)
            page = with_lines(page, PHASES_HEAD, phases[-1:], [(m,) for m in PEERS])
            PAGE.write_text(page, "utf-8")
    for head, body in ((HEAD, lines), (PHASES_HEAD, phases)):
        if body:
            print(f"\n{head}", "\n".join(body), sep="")
    if not agree:
        sys.exit(
            f"final scores differ by more than {TOLERANCE}, so the times are not "
            f"comparable; the scores are in {RESULTS}"
        )


def evaluation_share(job: Job) -> tuple[float, float]:
    """Return the CPU seconds of ``simulate`` and the fraction spent on evaluation."""
    for each in (job.tiny(), job):
        topology, data = each.inputs()
        began = time.process_time()
        with Profile() as profile:
            simulate(topology, data, each.model, rounds=each.rounds)
    return time.process_time() - began, profile.shares()[CURVE]


def measure_evaluation(args: argparse.Namespace) -> None:
    """Print the share of evaluation in ``simulate`` for each model."""
    print("| model | peers | seconds | evaluation |\n" + "| --- " * 4 + "|")
    for name in args.models:
        job = Job(name, args.peers or ZOO_PEERS, args.rounds, args.rows)
        seconds, share = call_in_new_process(evaluation_share, job)
        cells = name, job.peers, f"{seconds:.1f}", f"{100 * share:.0f} %"
        print(f"| {' | '.join(map(str, cells))} |", flush=True)


@torch.no_grad()
def inference_times(job: Job, repeats: int) -> dict[tuple[str, int], float]:
    """Return CPU microseconds per test image, keyed by method and batch size."""
    test = job.inputs()[1].test
    model = zoo.build(job.model, input_shape=(28, 28), num_classes=10)
    params = model.init(RngTree(0)).float()
    floats, _ = as_tensors(test.inputs, test.labels)

    def in_batches(module: nn.Module, size: int) -> Tensor:
        return torch.cat([module(batch) for batch in floats.split(size)])

    def as_in_evaluation() -> Tensor:
        predict, blocks = Predictor(model, params[None]), row_blocks(len(test), 1, 10)
        return torch.cat([predict(test.inputs[rows])[0] for rows in blocks])

    ways: dict[tuple[str, int], Callable[[], Tensor]] = {(OURS, 0): as_in_evaluation}
    for name, layout in (
        ("torch", torch.contiguous_format),
        ("channels-last torch", torch.channels_last),
    ):
        module = torch_module(model, params).to(memory_format=layout)
        for size in (32, 64, 128, 256, 1024):
            ways[name, size] = partial(in_batches, module, size)
    expected = ways[OURS, 0]()
    times: dict[tuple[str, int], list[float]] = {key: [] for key in ways}
    for _ in range(repeats):
        for key, way in ways.items():
            began = time.process_time()
            outputs = way()
            times[key].append(time.process_time() - began)
            torch.testing.assert_close(outputs, expected, rtol=1e-3, atol=1e-4)
    return {key: 1e6 * median(each) / len(test) for key, each in times.items()}


def measure_inference(args: argparse.Namespace) -> None:
    """Print the time of ``Predictor`` and of torch with its best batch size."""
    for name in args.models:
        job = Job(name, args.peers or ZOO_PEERS, rows=args.rows)
        times = call_in_new_process(inference_times, job, args.repeats)
        ours = times.pop((OURS, 0))
        print(f"{name}, this package: {ours:.1f} us per image")
        for way in dict.fromkeys(way for way, _ in times):
            best, size = min((t, size) for (w, size), t in times.items() if w == way)
            print(
                f"{name}, {way} in batches of {size}: {best:.1f} us per image; "
                f"speed-up {best / ours:.3g}"
            )


def arguments(given: list[str] | None) -> argparse.Namespace:
    """Parse and validate the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    classifiers = [name for name in zoo.names() if name != "linear"]
    usual = {"job": list(PEERS), "evaluation": classifiers, "inference": ["small-cnn"]}

    def names(text: str) -> list[str]:
        return [] if text == "none" else list(dict.fromkeys(text.split(",")))

    add = parser.add_argument
    add("--measure", choices=list(usual), default="job")
    add("--models", type=names, help=f"for the job: {','.join(PEERS)}")
    add("--against", type=names, default=OTHERS, help=f"{','.join(OTHERS)} or none")
    add("--repeats", type=int, default=3, help="repetitions per side (default 3)")
    add("--rounds", type=int, help="default: that of simulate")
    add("--rows", type=int, help="training samples per peer (default: all)")
    add("--peers", type=int, help=f"default: by model for the job, else {ZOO_PEERS}")
    add("--reuse", action="store_true", help="use other programs' stored results")
    add("--write", action="store_true", help="update measurements.md")
    args = parser.parse_args(given)
    args.models = args.models or usual[args.measure]
    for option, chosen, known in (
        ("--models", args.models, PEERS if args.measure == "job" else classifiers),
        ("--against", args.against, OTHERS),
    ):
        if unknown := [name for name in chosen if name not in known]:
            parser.error(
                f"{option}: must be among {', '.join(known)}, got {unknown[0]!r}"
            )
    sizes = {"rounds": 1, "rows": 1, "peers": 5}
    for option, least in (sizes | {"repeats": 1}).items():
        if (value := getattr(args, option)) is not None and value < least:
            parser.error(f"--{option}: must be at least {least}, got {value}")
    if args.write and (args.measure != "job" or any(getattr(args, x) for x in sizes)):
        parser.error(
            "--write: needs the defaults; omit --measure, --rounds, --rows and --peers"
        )
    for head in (HEAD, PHASES_HEAD) if args.write else ():
        if head not in PAGE.read_text("utf-8"):
            parser.error(f"--write: {PAGE} must have a table that begins with\n{head}")
    return args


def main(given: list[str] | None = None) -> None:
    args = arguments(given)
    measures = {
        "job": measure_job,
        "evaluation": measure_evaluation,
        "inference": measure_inference,
    }
    measures[args.measure](args)


if __name__ == "__main__":
    main()
