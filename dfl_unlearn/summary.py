"""The result of a run as lines of text, for a terminal."""

import textwrap
from collections.abc import Sequence
from dataclasses import replace

from dfl_unlearn._base import validate
from dfl_unlearn._base.naming import called
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.engine.run_text import how_scored
from dfl_unlearn.engine.tracing.influence import best_influence
from dfl_unlearn.results.side_by_side import COSTS, SideBySide, side_by_side
from dfl_unlearn.results.view import ResultsView
from dfl_unlearn.store.table import ResultsTable
from dfl_unlearn.unlearning.contracts import Outcome

WIDTH = 100
_ROUNDS = (1, 2, 4, 8, 16, 64)


def training_lines(trained: TrainedRun) -> list[str]:
    """Return how training went, in one line, and another for sampled scores."""
    history = trained.history
    assert history is not None
    last, peers = history.accuracy[-1], len(trained.topology.members)
    part = how_scored(trained)
    return [
        f"TRAINED  {peers} peers, {trained.state.round} rounds, "
        f"{trained.info['seconds']:.2f} s: {trained.rising_score} {last.mean():.4f} "
        f"(worst peer {last.min():.4f})",
        *([f"         {part}; evaluate_rows='all' takes all"] if part else []),
    ]


def influence_lines(trained: TrainedRun, source: int) -> list[str]:
    """Return a peer's influence by hop and round; nothing without a record."""
    if trained.record is None:
        return []
    trace = best_influence(trained, source)
    shares = trace.by_hop()
    rounds = len(trace.rounds)
    chosen = sorted({min(r, rounds) for r in (*_ROUNDS, rounds)})
    how = trace.mode.replace("_", " ")
    who = called(trained.topology.labels, source)
    width = max(11, len(f" round {rounds}"))
    lines = [
        f"INFLUENCE  of {who}, mean share per peer by hop ({how})",
        "  hop " + "".join(f"{f'round {r}':>{width}}" for r in chosen),
    ]
    for hop in range(shares.shape[1]):
        cells = "".join(f"{shares[r - 1, hop]:>{width}.2%}" for r in chosen)
        lines.append(f"  {hop:>3} {cells}")
    reach = replace(trace.reach(), who=who)
    return [*lines, *wrapped(str(reach), first="  ", later="    ")]


def comparison_lines(
    outcomes: Sequence[Outcome], tables: Sequence[ResultsTable]
) -> list[str]:
    """Return the protocols side by side, before and retrained first.

    Args:
        outcomes: Of one request.
        tables: One table of metrics per outcome.

    Returns:
        The lines of ``table_lines``.
    """
    return table_lines(side_by_side(ResultsView.of(outcomes, tables))[0])


def table_lines(side: SideBySide) -> list[str]:
    """Return headline, table, what its columns mean, and notes."""
    cells = table_cells(side)
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    gap = "  " if sum(widths) + 2 * len(widths) <= WIDTH else " "
    lines = [*wrapped(side.headline), ""]
    for name, *numbers, claim in cells:
        right = (c.rjust(w) for c, w in zip(numbers, widths[1:], strict=False))
        lines.append("  " + gap.join([name.ljust(widths[0]), *right, claim]).rstrip())
    for text in (_legend(side), *(f"Note: {note}" for note in side.notes)):
        lines += wrapped(text, first="  ", later="    ")
    return lines


def claim_lines(outcomes: Sequence[Outcome]) -> list[str]:
    """Return the summaries of certificates; a limit that all share is said once."""
    claims = [o.certificate.summary for o in outcomes if o.certificate is not None]
    shared = len(claims) > 1 and len({limit for _, _, limit in claims}) == 1
    lines = []
    for head, amount, limit in claims:
        lines += wrapped(
            f"{head}: {amount.strip().removeprefix('by how much: ')}", later="  "
        )
        lines += [] if shared else wrapped(limit, later="  ")
    if shared:
        lines += wrapped(claims[0][2].replace("  not covered:", "None of them covers"))
    return lines


def table_cells(side: SideBySide) -> list[list[str]]:
    """Return the head and one list of clean cells per row; the last is the claim."""
    scores = [column.short for column in side.columns]
    cells = [["", *scores, *COSTS, "claim"]]
    for row in side.rows:
        scores = [c.shown(row.scores.get(c.metric)) for c in side.columns]
        name = f"({row.name})" if row.outcome is None else row.name
        cells.append([name, *scores, *row.costs, row.claim])
    return [[validate.clean(cell) for cell in line] for line in cells]


def wrapped(text: str, *, first: str = "", later: str = "") -> list[str]:
    """Return a sentence as clean lines; names stay whole, and a number with its %."""
    lines = textwrap.wrap(
        validate.clean(text).replace(" %", "\0%"),
        WIDTH,
        initial_indent=first,
        subsequent_indent=later,
        break_long_words=False,
        break_on_hyphens=False,
    )
    return [line.replace("\0", " ") for line in lines]


def _legend(side: SideBySide) -> str:
    """Return what the columns mean; one score on several sets is explained once."""
    names: dict[str, list[str]] = {}
    for column in side.columns:
        meaning = column.meaning.replace(f"the {column.short} rows", "these rows")
        names.setdefault(meaning, []).append(column.short)
    parts = (f"{', '.join(short)}: {meaning}" for meaning, short in names.items())
    costs = (f"{name}: {meaning}" for name, meaning in COSTS.items())
    return "; ".join(["Means over the peers", *parts, *costs]) + "."
