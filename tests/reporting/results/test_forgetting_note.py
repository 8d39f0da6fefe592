"""A protocol that forgot nothing is named, but only where the scores can show it."""

import math

import pytest

from dfl_unlearn.unlearning.summary.forgetting_note import forgetting_note

NOTHING, MAYBE, CERTIFIED = "forgot almost nothing", "may have forgotten", "refutes"
PART = "only in part"


@pytest.mark.parametrize(
    ("metric", "values", "status", "samples", "words"),
    [
        ("attack-success", (0.98, 0.97, 0.01), "none", 10, NOTHING),
        ("attack-success", (0.98, 0.97, 0.01), "heuristic", 10, NOTHING),
        ("attack-success", (0.98, 0.97, 0.01), "certified", 10, CERTIFIED),
        ("attack-success", (0.98, 0.97, 0.01), "exact", 10, ""),
        ("attack-success", (0.98, 0.51, 0.01), "none", 10, PART),
        ("attack-success", (0.98, 0.48, 0.01), "none", 10, ""),
        ("attack-success", (0.98, math.nan, 0.01), "none", 10, ""),
        ("forget-accuracy", (0.95, 0.99, 0.5), "none", 100, NOTHING),
        ("forget-accuracy", (1.0, 1.0, 0.98), "none", 1000, ""),  # retraining knows it
        ("forget-accuracy", (1.0, 1.0, 0.8), "none", 10, ""),  # two samples
        ("forget-accuracy", (0.9, 0.9), "none", 100, MAYBE),
        ("forget-accuracy", (0.9, 0.9), "certified", 100, ""),
        ("forget-accuracy", (0.9, 0.5), "none", 100, ""),
        ("forget-loss", (0.1, 0.12, 3.0), "none", 4, NOTHING),
        ("forget-loss", (0.1, 2.0, 3.0), "none", 4, ""),
        ("forget-mse", (1.0, 1.0, 1.1), "none", 50, ""),
        ("test-accuracy", (0.9, 0.9, 0.5), "none", 50, ""),
    ],
)
def test_the_note_says_no_more_than_the_scores_show(
    metric, values, status, samples, words
):
    before, after, *again = ({metric: value} for value in values)
    note = forgetting_note(
        "it",
        status,
        before=before,
        after=after,
        retrained=again[0] if again else {},
        samples=samples,
    )
    assert [w for w in (NOTHING, PART, MAYBE, CERTIFIED) if w in note] == [
        words
    ] * bool(words)
    assert bool(note) == bool(words)


def test_the_most_direct_score_decides():
    before = {"attack-success": 0.9, "forget-accuracy": 1.0}
    again = {"attack-success": 0.0, "forget-accuracy": 0.1}
    worlds = {"before": before, "retrained": again}
    assert forgetting_note("it", "none", after=before, **worlds) == (
        "it forgot almost nothing: the peers' mean attack success rate stayed at "
        "90.0 %, whereas retraining gives 0.0 %. Use 'retrain'."
    )
    after = before | {"forget-accuracy": 0.2}
    assert forgetting_note("it", "none", after=after, **worlds)
    after = before | {"attack-success": 0.2}
    assert not forgetting_note("it", "none", after=after, **worlds)
