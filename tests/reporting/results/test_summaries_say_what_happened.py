"""Summaries state their rules and remedies, and name what a note concerns briefly."""

import math

import pytest

import dfl_unlearn as dfl
from dfl_unlearn._core.notes import Note
from dfl_unlearn._core.tuning_record import TuningRecord
from dfl_unlearn.experiment.sweeps.tune_result import TuneResult
from dfl_unlearn.experiment.sweeps.tune_trials import ProtocolSearch, TuningTrial
from dfl_unlearn.reporting.results.attempts import CaseAttempt
from dfl_unlearn.reporting.results.comparison_rows import Column
from dfl_unlearn.reporting.results.merged_trials import merge_trials
from dfl_unlearn.reporting.results.table_notes import select_notes
from dfl_unlearn.reporting.results.trial import Trial


def trial(method, *texts, label=""):
    label = label or method.partition(" ")[0]
    return Trial(
        method=method,
        seed=0,
        request_id="r0",
        attempt=CaseAttempt(name=method, label=label, request="r0", certificate=None),
        scores={"after": {"test-accuracy": 0.9}},
        notes=tuple(Note(text, "wobble") for text in texts),
    )


def notes_of(**settings):
    return select_notes({title: merge_trials(own) for title, own in settings.items()})


def test_a_note_of_all_settings_does_not_list_them():
    settings = {f"s{k}": [trial("slow", f"It wobbles by {k}.")] for k in (7, 8, 9)}
    assert notes_of(**settings) == (
        "slow: It wobbles by 7. This concerns all 3 settings; the details are for s7.",
    )


def test_a_note_of_all_variants_names_their_protocol_once():
    names = [f"slow rate={rate}" for rate in (1, 10, 2)]
    calm = trial("calm")
    alike = [trial(name, "It wobbles.") for name in names]
    assert notes_of(ring=[*alike, calm]) == ("Every variant of slow: It wobbles.",)
    assert notes_of(ring=[*alike, trial("fast", "It wobbles."), calm]) == (
        "fast and every variant of slow: It wobbles.",
    )
    naming = [trial(name, f"{name} wobbles.") for name in names]
    assert notes_of(ring=[*naming, calm]) == ("Every variant of slow wobbles.",)


def test_variants_are_listed_unless_the_note_is_the_same_for_all():
    some = [trial("slow a=1", "It wobbles."), trial("slow a=2", "It wobbles.")]
    assert notes_of(ring=[*some, trial("slow a=3")]) == (
        "slow a=1 and slow a=2: It wobbles.",
    )
    unlike = [trial(f"slow a={k}", f"It wobbles by {k}.") for k in (1, 2)]
    assert len(notes_of(ring=unlike)) == 2
    named = [trial(f"Ours {k}", "It wobbles.", label="slow") for k in "AB"]
    assert notes_of(ring=[*named, trial("calm")]) == ("Ours A and Ours B: It wobbles.",)


def tuned(*scores, spares_accuracy=True):
    """Return a search whose trials have these gaps, costs, accuracies and signals."""
    trials = tuple(
        TuningTrial(
            protocol=dfl.FineTune(rounds=k + 1),
            values={},
            reason="",
            settings=frozenset([(0,)]),
            objective=gap,
            cost=cost,
            accuracy=accuracy,
            left=left,
            untouched=0.019,
            untouched_accuracy=0.952,
        )
        for k, (gap, cost, accuracy, left) in enumerate(scores)
    )
    return TuneResult(
        searches=(ProtocolSearch(name="fine-tune", space={}, trials=trials),),
        objective=Column.of("gap", "fraction"),
        direction="lower",
        max_cost=None,
        trials=len(trials),
        record=TuningRecord(seeds=(0,), data=("digits",)),
        validation_samples=50,
        retrained=0.0,
        spares_accuracy=spares_accuracy,
    )


def test_tune_states_its_rule_for_near_ties_and_the_score_of_doing_nothing():
    scores = (0.021, 0.1, 0.92, math.nan), (0.018, 0.3, 0.95, math.nan)
    result = tuned(*scores)
    text = " ".join(str(result).split())
    assert result.best[0].rounds == 1
    assert "within half a point of the best tie, and the cheapest is chosen" in text
    assert "(doing nothing) 1.9 0.0 1.9 0.0" in text
    assert "(doing nothing) 95.2 95.2" in text
    assert "passed over" not in text
    assert result.notes == (
        "fine-tune: trial 2 has the best gap, 1.8 %, but it ties with the chosen one "
        "and costs more.",
        "fine-tune: doing nothing has a better gap than the chosen trial.",
    )
    before = result.to_frame()[["objective-before", "validation-accuracy-before"]]
    assert before.values.tolist() == [[0.019, 0.952]] * 2
    plain = tuned(*scores, spares_accuracy=False)
    assert "half a point" not in " ".join(str(plain).split())
    assert (plain.best[0].rounds, plain.notes) == (2, ())


def test_tune_says_if_accuracy_has_decided():
    result = tuned((0.015, 0.1, 0.95, 0.0), (0.002, 0.1, 0.90, 0.0))
    assert "A trial is passed over if" in " ".join(str(result).split())
    (note,) = result.notes
    assert note.endswith("0.2 %, but another forgets as well and is more accurate.")


@pytest.mark.long
def test_a_fine_tune_that_loses_accuracy_names_the_rate_that_does_not():
    data = dfl.PeerData.load("digits", peers=16, partition="dirichlet")
    run = dfl.simulate("star", data, "logistic")
    request = dfl.ForgetRequest.samples(3, [0])

    def losses(protocol):
        notes = dfl.unlearn(run, request, protocol).notes
        return [note for note in notes if Note.of(note).kind == "lost-accuracy"]

    (note,) = losses(dfl.FineTune(rounds=3, learning_rate=2.0))
    assert 'set learning_rate="last"' in note
    assert not losses(dfl.FineTune(rounds=3, learning_rate="last"))


def test_a_named_attack_is_printed_without_a_reference_and_says_so():
    run = dfl.simulate("ring", dfl.PeerData.load("digits", peers=4), "mlp", rounds=3)
    outcome = dfl.unlearn(run, dfl.ForgetRequest.whole_peer(1), "fine-tune")
    of_run = dfl.evaluate(outcome.as_run(), "mia-loss-auc", request=outcome.request)
    named = dfl.evaluate(outcome, "mia-loss-auc")
    value = named.filter(world="after", peer=-1).rows[0]["value"]
    for table in of_run, named.filter(peer=-1), type(named).concat([named]):
        assert f"{value:.4f}" in str(table)
        assert "no reference" in str(table)
    unnamed = dfl.evaluate(outcome).filter(metric="mia-loss-auc")
    assert f"{value:.4f}" not in str(unnamed)
