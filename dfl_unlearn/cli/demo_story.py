"""The demo's text: at most 50 lines of 80 columns. The report has the details."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from dfl_unlearn._core.terminal_text import text_width, wrap_lines

if TYPE_CHECKING:
    from dfl_unlearn.evaluation.tables.metric_table import ResultsTable
    from dfl_unlearn.experiment.compare_protocols import ProtocolComparison
    from dfl_unlearn.reporting.results.protocol_comparison import ComparisonTable
    from dfl_unlearn.reporting.results.run_view import ResultsView
    from dfl_unlearn.unlearning.contracts import Outcome

INTRODUCTION = (
    "Eight peers on a ring train a digit classifier by gossip, without a server. "
    "One of them, peer 3, plants a backdoor: it gives half of its images a white "
    "corner and the label 0. An attack succeeds if a digit with that corner is "
    "read as 0."
)
OTHER_MODEL = (
    "This needs least squares, here fitted in closed form on random features. "
    "Compare these rows with each other, not with the table above."
)
_WIDTH = 80
_PROTOCOLS = {
    "newton-fisher": "corrects the model by Newton steps, adds noise, trains briefly",
    "rr-du": "erases the model with noise, then trains it on a random walk",
    "fine-tune": "continues training without peer 3's data",
    "retrain": "starts again without peer 3's data: the result to match",
}
_METRICS = (
    "attack-success",
    "test-accuracy",
    "cost-gradient-evaluations",
    "cost-payload-bytes",
)


def paragraph(text: str, *, first: str = "") -> list[str]:
    """Wrap text to the demo's width, or to a narrower terminal."""
    width = min(_WIDTH, text_width())
    return wrap_lines(text, first=first, later=" " * len(first), width=width)


def story_lines(
    outcomes: "Sequence[Outcome]", tables: "Sequence[ResultsTable]", exact: list[str]
) -> list[str]:
    """Return the spread, the protocols and their guarantees, then ``exact``."""
    from dfl_unlearn.reporting.results.protocol_comparison import comparison_tables
    from dfl_unlearn.reporting.results.run_view import ResultsView

    view = ResultsView.of(outcomes, tables)
    (table,) = comparison_tables(view)
    lines = [
        *_spread_lines(view, tables[0]),
        "",
        "2. UNLEARNING REMOVES PEER 3'S DATA",
        *_table_lines(table),
        "",
    ]
    for name, meaning in _PROTOCOLS.items():
        lines += paragraph(meaning, first=f"  {name:<15}")
    delta = max(each.delta or 0 for each in view.certificates if each is not None)
    lines += paragraph(
        f"Certified: (ε, δ)-indistinguishable, with δ = {delta:g}, from a reference "
        "run without peer 3's data. The report names each reference and its observers. "
        "No guarantee covers an observer who kept a model from before the request."
    )
    return [*lines, "", *exact]


def exact_lines(result: "ProtocolComparison") -> list[str]:
    """Return the part on exact unlearning, with the cost that its table leaves out."""
    from dfl_unlearn._core.stats import format_bytes
    from dfl_unlearn.reporting.results.protocol_comparison import comparison_tables

    spent = result["one-shot-newton"].preparation
    assert spent is not None
    return [
        "3. EXACT UNLEARNING IN ONE STEP, WITH ANOTHER MODEL",
        *paragraph(OTHER_MODEL),
        *_table_lines(comparison_tables(result)[0]),
        *paragraph(
            f"{describe_one_shot(result)} Its row leaves out the sums, computed "
            "once for "
            f"{spent.gradient_evaluations:,} gradients and "
            f"{format_bytes(spent.payload_bytes)}."
        ),
    ]


def describe_one_shot(result: "ProtocolComparison") -> str:
    """Describe the one-shot update and whether it equals the retrained model."""
    outcome = result["one-shot-newton"]
    assert outcome.reference is not None
    equal = outcome.state.params.equal(outcome.reference.state.params)
    return (
        "With one-shot-newton, peer 3 subtracts its data from precomputed sums and "
        f"broadcasts a model that {'is bitwise equal to' if equal else 'DIFFERS from'} "
        "the retrained one."
    )


def _spread_lines(view: "ResultsView", table: "ResultsTable") -> list[str]:
    trace = view.influence()
    reached = (trace.norms > 0).sum(axis=1)
    last = int(reached.argmax()) + 1
    rates = [
        100 * row["value"]
        for row in table.rows
        if (row["world"], row["metric"]) == ("before", _METRICS[0]) and row["peer"] >= 0
    ]
    return [
        "1. THE BACKDOOR SPREADS",
        "  after round                  "
        + "".join(f"{t:>4}" for t in trace.rounds[:last]),
        "  models that peer 3 influences" + "".join(f"{n:>4}" for n in reached[:last]),
        *paragraph(
            f"The model is logistic regression. After {view.run.config.rounds} rounds, "
            f"the attack success rate is between {min(rates):.0f} % and "
            f"{max(rates):.0f} % at each of the {len(rates)} peers."
        ),
    ]


def _table_lines(table: "ComparisonTable") -> list[str]:
    return table.to_text_table("", metrics=_METRICS).column_lines()
