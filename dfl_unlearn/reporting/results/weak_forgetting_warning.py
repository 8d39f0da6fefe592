"""The note on weak forgetting below a table, from that table's metrics."""

from collections.abc import Iterator

from dfl_unlearn.evaluation.tables.metric_table import WORLDS, ResultsTable
from dfl_unlearn.reporting.results.run_view import network_scores
from dfl_unlearn.unlearning.contracts import Outcome
from dfl_unlearn.unlearning.summary.forgetting_note import (
    TITLES,
    forgetting_note,
    remembered,
)
from dfl_unlearn.unlearning.summary.forgetting_scores import (
    ForgettingScores,
    note_on_outcome,
)


def outcome_forgetting_note(name: str, outcome: Outcome, table: ResultsTable) -> str:
    """Return ``forgetting_note`` for an outcome and its metrics."""
    note = note_on_outcome(name, outcome, network_scores(table, TITLES))
    if outcome.reference is None:
        return note or ForgettingScores(outcome).note(name)
    return note or next(filter(None, _notes_at_owners(name, outcome, table)), "")


def _notes_at_owners(name: str, outcome: Outcome, table: ResultsTable) -> Iterator[str]:
    scores: dict[int, dict[str, dict[str, float]]] = {
        owner: {world: {} for world in WORLDS} for owner in outcome.request.peers
    }
    for row in table.rows:
        if row["peer"] in scores and row["metric"] in TITLES:
            scores[row["peer"]][row["world"]][row["metric"]] = row["value"]
    samples = outcome.request.size(outcome.run.data)
    worst_first = sorted(scores, key=lambda owner: -remembered(scores[owner]["after"]))
    for owner in worst_first:
        own = scores[owner]
        # Only a finding is worth a pass over a request that may have many owners.
        before, after, retrained = own.values()
        if forgetting_note(
            name,
            "none",
            before=before,
            after=after,
            retrained=retrained,
            samples=samples,
        ):
            yield note_on_outcome(name, outcome, own, owner=owner)
