"""Every generated request, dated, in every setting and after every other event.

No event can follow such a request, so it ends each of these sequences. The second world
has other values in the forgotten samples, as in ``test_generated_sequences.py``.
"""

import random
from collections import Counter
from dataclasses import replace

import numpy as np
import pytest
from sequences.custom_protocols import register
from sequences.events import STEPS, requests
from sequences.settings import SETTINGS, request_on, trained
from sequences.table import covered_test_rows
from sequences.worlds import Player

from dfl_unlearn import commit_outcome, evaluate, unlearn
from dfl_unlearn.accounting.certificate import CLAIMED
from dfl_unlearn.data.reuse import reusing_data
from dfl_unlearn.errors import DflUnlearnError, UnsupportedRequestError
from dfl_unlearn.evaluation.refutation import claims_exactness
from dfl_unlearn.unlearning.support import support_of

pytestmark = pytest.mark.filterwarnings("ignore")

ARRIVAL = 2
NO_EARLIER_ROUND = ("ridge", "ridge per class", "random filters")
REFUSED = (
    *("private, clipped hard", "private, contracting"),
    *("departed owner", "table, unreached peer"),
)
PAUSED = [name for name in SETTINGS if name not in (*NO_EARLIER_ROUND, *REFUSED)]
RETRAIN = next(each for each in requests() if each.family == "retrain" and each.plain)


@pytest.fixture(autouse=True)
def custom_protocols_take_part(monkeypatch):
    register(monkeypatch)


def dated(run, each, **options):
    request = replace(request_on(run, each.kind), round=ARRIVAL)
    run = replace(run, refusals=type(run.refusals)())
    return unlearn(run, request, each.protocol, **options)


@reusing_data()
def check(setting, chosen):
    """Check each request that a setting accepts; count them by their guarantee."""
    run, counts = trained(setting), Counter()
    for each in sorted(chosen, key=lambda each: each.kind):
        try:
            outcome = dated(run, each, reference=each.family == "retrain")
        except DflUnlearnError:
            continue
        claim = outcome.certificate
        counts["accepted"] += 1
        assert outcome.state.round == run.state.round, each
        for call in (commit_outcome, type(outcome).as_run):
            with pytest.raises(UnsupportedRequestError, match="round: must be left"):
                call(outcome)
        if claim is not None and claim.status in CLAIMED and run.data.n > 1:
            assert claim.scope not in ("release", "view"), each
        if each.family == "retrain" and each.protocol.coupled:
            assert outcome.state.params.equal(outcome.reference.state.params), each
        if claims_exactness(claim):
            counts["exact"] += 1
            rows = np.flatnonzero(outcome.request.mask(run.data)).tolist()
            other = trained(setting, (*rows, *covered_test_rows(outcome)))
            assert not other.state.params.equal(run.state.params), each
            assert dated(other, each).state.params.equal(outcome.state.params), each
            table = evaluate(outcome, "remaining-influence", "after")
            assert not any(row["value"] for row in table.rows), each
    return counts


@pytest.mark.slow
@pytest.mark.parametrize("setting", PAUSED)
def test_all_dated_requests(setting):
    counts = check(setting, requests())
    print(setting, dict(counts))  # noqa: T201
    assert counts["accepted"] > 30
    assert counts["exact"] > 5


@pytest.mark.long
@pytest.mark.matrix(cover=(), also=["table, four faults"])
@pytest.mark.parametrize("setting", PAUSED)
def test_a_seeded_part_of_the_dated_requests(setting):
    claiming = [each for each in requests() if support_of(each.protocol).claim]
    exact = [
        each
        for each in claiming
        if each.plain and support_of(each.protocol).claim == "exact"
    ]
    counts = check(setting, exact + random.Random(setting).sample(claiming, 12))
    assert counts["exact"] >= 2


@pytest.mark.parametrize("setting", [*NO_EARLIER_ROUND[:2], *REFUSED])
def test_the_other_settings_refuse_a_round(setting):
    with pytest.raises(DflUnlearnError, match="round: must be"):
        dated(trained(setting), RETRAIN)


@pytest.mark.long
def test_a_dated_request_follows_only_events_that_training_again_repeats(tmp_path):
    player, served = Player("mini-batches", tmp_path), []
    for sequence in [(name,) for name in STEPS] + [(RETRAIN, name) for name in STEPS]:
        if (run := player.after(sequence).run) is None:
            continue
        try:
            outcome = dated(run, RETRAIN, reference=True)
        except UnsupportedRequestError:
            continue
        assert outcome.state.params.equal(outcome.reference.state.params)
        served.append(sequence)
    assert served == [("train",), ("reload",)]
