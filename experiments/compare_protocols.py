"""Comparison of all protocols, baselines and local methods on the same runs.

    python experiments/compare_protocols.py                   # digits, 2 cores
    python experiments/compare_protocols.py --preset quick    # seconds

Softmax regression with 16 non-IID peers (Dirichlet 0.5). One peer unlearns a random
tenth of its samples, its mislabelled samples, or all of them (``user``). Each seed
determines the partition, training run and forget set. The model is trained once and
retrained twice, and the following are applied:

- ``newton-fisher``, certified and as a heuristic with diagonal Fisher information;
  ``rr-du``; ``fine-tune`` at both learning rates, for 100 rounds, and with an epsilon
  as descent-to-delete (full batches, constant learning rate and form cta, as its proof
  requires);
- ``one-shot-newton``, whose cost excludes preparation, and ``fast-retrain``;
- ``dp-gossip``, which needs a separate private training run and changes nothing;
- ``langevin``, which continues its own noisy training; ``certified-removal``;
- ``fed-eraser``, ``fed-recovery`` and ``projected-ascent``, for entire peers only;
- ``at-peer ...``: every registered single-model method, applied at the requester and
  followed by three rounds of averaging. Learning rates are those for a peer in
  ``recipes/digits.toml``. Those marked as tuned were tuned **on an MLP and against a
  retrained model**, which is not available in practice. Methods that unlearn entire
  classes or need a hidden layer are listed as rejected;
- the controls ``original`` (no unlearning) and ``retrain-2`` (independent random
  streams, showing the variation between retrainings). All gaps are relative to
  ``retrain``.

Metrics are means over peers. ``test-accuracy-worst`` and ``retain-accuracy-worst`` are
minima over peers, and ``forget-accuracy-most`` is the maximum.

In ``runs/compare_protocols``, each case is cached in ``cases/<hash of settings>.csv``
(delete it after changing the code). ``table.csv`` has means and standard deviations
over seeds, ``refused.csv`` lists rejected requests with reasons, and
``compare_protocols.png`` plots gap against cost.
"""

import json
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from functools import partial
from hashlib import sha256
from pathlib import Path

import pandas as pd
from forget_sets import SETTINGS, VERSION
from protocol_cases import METRICS, Case, lines, local_methods
from settings import check_names, choose, folder_of, processes

from dfl_unlearn._core.files.atomic_write import write_file
from dfl_unlearn.engine.available_resources import cores
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.evaluation.method_comparison import (
    CONTROLS,
    Comparison,
    Line,
    compare,
    read_lines,
    write_lines,
)
from dfl_unlearn.reporting.plots.benchmark_gap_vs_cost import gap_against_cost
from dfl_unlearn.unlearning.protocol_json import form_of

FORMAT = 3
"""Version of the cached records; increase it when a code change affects them."""
NETWORKS = ("ring", "random-regular", "server")
Done = tuple[list[Line], dict[str, str]]
"""A case's records, and the reasons for rejections by method name."""


@dataclass(frozen=True, kw_only=True)
class Settings:
    """Cases to compare; other settings are the defaults of ``protocol_cases``.

    Attributes:
        forget: Forget sets, keys of ``forget_sets.SETTINGS``.
        topologies: Names from ``NETWORKS``.
        seeds: Seeds of the partition, training and forget set.
        methods: Names of local methods; () selects all.
        peers: Number of peers.
        rounds: Rounds of training.
        descent_rounds: Rounds of descent-to-delete.
        dp_rounds: Rounds of private training.
        workers: Processes; 0 is one per core. Affects only the timings.
    """

    forget: tuple[str, ...] = ("random-10", "mislabel", "user")
    topologies: tuple[str, ...] = ("ring",)
    seeds: tuple[int, ...] = (0, 1, 2, 3, 4)
    methods: tuple[str, ...] = ()
    peers: int = 16
    rounds: int = 300
    descent_rounds: int = 800
    dp_rounds: int = 150
    workers: int = 0

    def __post_init__(self) -> None:
        """Reject unknown names.

        Raises:
            InvalidArgumentError: Naming the setting and the nearest known name.
        """
        check_names(SETTINGS, forget=self.forget)
        check_names(NETWORKS, topologies=self.topologies)
        if self.methods:
            every = local_methods(Case(forget="class", topology="ring", seed=0))[0]
            known = [name.removeprefix("at-peer ") for name in every]
            check_names(known, methods=self.methods)


FULL = Settings()
QUICK = Settings(
    forget=("mislabel",),
    seeds=(0,),
    methods=("gradient-ascent",),
    peers=6,
    rounds=60,
    descent_rounds=800,
    dp_rounds=30,
    workers=1,
)


def main(arguments: list[str] | None = None) -> None:
    """Run the script."""
    settings = choose(QUICK, FULL, __doc__, arguments)
    folder = folder_of(__file__)
    found: list[Line] = []
    refused: list[dict[str, object]] = []
    for case, (some, why) in results(settings, folder / "cases"):
        found += some
        refused += [
            {"setting": case.setting, "seed": case.seed, "method": name, "why": text}
            for name, text in why.items()
        ]
        print(
            f"{case.setting}, seed {case.seed}: {len(some)} results, {len(why)} "
            "rejected",
            flush=True,
        )
    table = sorted_by_gap(found)
    table.to_csv(folder / "table.csv")
    columns = ["setting", "seed", "method", "why"]
    pd.DataFrame(refused, columns=columns).to_csv(folder / "refused.csv", index=False)
    draw(table, folder / "compare_protocols.png")
    print(f"\n{table}\n")
    told = ("{setting}: {method} rejected: {why}".format(**each) for each in refused)
    print(*dict.fromkeys(told), sep="\n")
    print(f"table, rejections and figure: {folder}")


def cases(settings: Settings) -> Iterator[Case]:
    """Yield the cases, ordered by seed."""
    for seed in settings.seeds:
        for forget in settings.forget:
            for topology in settings.topologies:
                yield Case(
                    forget=forget,
                    topology=topology,
                    seed=seed,
                    peers=settings.peers,
                    rounds=settings.rounds,
                    descent_rounds=settings.descent_rounds,
                    dp_rounds=settings.dp_rounds,
                    methods=settings.methods,
                )


def results(settings: Settings, folder: Path) -> Iterator[tuple[Case, Done]]:
    """Yield each case with its records and rejections, in the order of ``cases``."""
    folder.mkdir(exist_ok=True)
    asked = list(cases(settings))
    workers = settings.workers or cores()
    compute = partial(done, folder=folder)
    if workers == 1:
        yield from zip(asked, map(compute, asked), strict=True)
        return
    with processes(workers) as pool:
        yield from zip(asked, pool.map(compute, asked), strict=True)


def done(case: Case, folder: Path) -> Done:
    """Return a case's records and rejections, computing them unless cached."""
    path = folder / f"{digest(case)}.csv"
    beside = path.with_suffix(".refused.json")
    if not path.is_file():
        found = dict(lines(case))
        why = {
            name: f"{type(error).__name__}: {error}"
            for name, error in found.items()
            if isinstance(error, DflUnlearnError)
        }
        # Write the records last: their file marks the case as complete.
        write_file(beside, json.dumps(why, indent=0).encode())
        write_lines((one for one in found.values() if isinstance(one, Line)), path)
    return list(read_lines(path)), json.loads(beside.read_text())


def digest(case: Case) -> str:
    """Return a 12-digit hash of everything that a case depends on."""
    what = {
        "format": FORMAT,
        "forget sets": VERSION,
        "metrics": METRICS,
        "case": asdict(case),
        "recipes": {
            name: form_of(protocol) for name, protocol in local_methods(case)[0].items()
        },
    }
    return sha256(json.dumps(what, sort_keys=True).encode()).hexdigest()[:12]


def sorted_by_gap(found: list[Line]) -> Comparison:
    """Return the table, controls first, then the smallest gap first per setting."""
    rows = compare(found).rows
    gaps = {(row.setting, row.method): row.gap for row in rows}
    order = list(dict.fromkeys(line.setting for line in found))

    def key(line: Line) -> tuple[int, bool, float, str]:
        gap = gaps[line.setting, line.method]
        control = line.method in CONTROLS
        return order.index(line.setting), not control, gap, line.method

    return compare(sorted(found, key=key))


def draw(table: Comparison, path: Path) -> None:
    """Draw gap against cost, a panel per setting."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    from dfl_unlearn.reporting.plots._style import STYLE

    with rc_context(STYLE):
        figure = Figure(layout="constrained", dpi=150)
        gap_against_cost(table, figure)
        figure.savefig(path)


if __name__ == "__main__":
    main()
