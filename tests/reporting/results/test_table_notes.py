"""One function selects the notes of every table, by their kinds."""

import math

import pytest

import dfl_unlearn as dfl
from dfl_unlearn._core.notes import Note
from dfl_unlearn.accounting.guarantee_statement import GuaranteeStatement
from dfl_unlearn.migrations import upgraded
from dfl_unlearn.reporting.results.attempts import CaseAttempt
from dfl_unlearn.reporting.results.case_notes import (
    CaseNote,
    notes_from_json,
    notes_to_json,
)
from dfl_unlearn.reporting.results.merged_trials import merge_trials
from dfl_unlearn.reporting.results.missing_results import missing_reason
from dfl_unlearn.reporting.results.table_notes import (
    select_notes,
    with_judged_forgetting,
)
from dfl_unlearn.reporting.results.trial import Trial


def trial(method, seed, *notes, after=0.9, **fields):
    attempt = CaseAttempt(name=method, label=method, request="r0", certificate=None)
    scores = {"before": {"test-accuracy": 0.9}, "after": {"test-accuracy": after}}
    fields = {"attempt": attempt, "scores": scores} | fields
    return Trial(method=method, seed=seed, request_id="r0", notes=notes, **fields)


def notes_of(**settings):
    return select_notes({title: merge_trials(own) for title, own in settings.items()})


def wobble(amount):
    return Note.advising("wobble", f"It wobbles by {amount}.", "Hold it.")


def test_a_note_that_holds_everywhere_stands_once_and_names_its_method():
    trials = [trial("slow", seed, wobble(1)) for seed in (4, 7)] + [trial("calm", 4)]
    assert notes_of(ring=trials, star=trials) == ("slow: It wobbles by 1. Hold it.",)


def test_a_note_says_which_runs_and_settings_it_concerns():
    ring = [trial("slow", 4), trial("slow", 7, wobble(2)), trial("slow", 9, wobble(3))]
    calm, star = [trial("slow", 4)], [trial("slow", 4, wobble(5))]
    (note,) = notes_of(path=calm, ring=ring, star=star)
    assert note == (
        "slow: It wobbles by 2. This holds for seed 7; 2 of 3 runs have such a note. "
        "This concerns ring, and with other details star. Hold it."
    )
    assert (note.kind, note.advice) == ("wobble", "Hold it.")
    (same,) = notes_of(path=calm, ring=star, star=star)
    assert "This concerns ring, and likewise star." in same


def test_methods_share_a_text_and_advice_is_given_once():
    amounts = {"north": 1, "south": 1, "west": 2}
    trials = [trial(name, 0, wobble(amount)) for name, amount in amounts.items()]
    assert notes_of(ring=trials) == (
        "north and south: It wobbles by 1. Hold it.",
        "west: It wobbles by 2.",
    )


def test_notes_of_one_kind_are_limited_and_the_others_counted():
    notes = notes_of(ring=[trial(f"m{k}", 0, wobble(k)) for k in range(23)])
    assert len(notes) == 21
    assert notes[-1].startswith("3 more notes")


@pytest.mark.parametrize(
    ("error", "words"),
    [("RefusedError", "another is not applicable: no"), ("KeyError", "another failed")],
)
def test_a_missing_run_is_explained_by_the_kind_of_its_reason(error, words):
    missing = Trial(method="slow", seed=1, reason=missing_reason(error, "no"))
    (note,) = notes_of(ring=[trial("slow", 0), missing])
    assert note.startswith(f"slow has only 1 of its runs; {words}")


def test_a_run_that_failed_on_average_counts_among_those_with_a_note_at_an_owner():
    at_owner = Note("slow remembers at an owner.", "weak-forgetting-at-owner")
    on_average = Note("slow remembers everywhere.", "weak-forgetting")
    runs = [trial("slow", 0, at_owner), trial("slow", 1, on_average), trial("slow", 2)]
    (note,) = notes_of(ring=runs)
    assert note.endswith("2 of 3 runs have such a note.")


@pytest.mark.parametrize("is_exact", [False, True])
def test_a_conditionally_exact_result_is_not_told_to_retrain(is_exact):
    means = {"before": 0.9, "after": 0.8, "reference": 0.1}
    scores = {world: {"attack-success": mean} for world, mean in means.items()}
    claim = GuaranteeStatement(status="certified_conditional", is_exact=is_exact)
    assert bool(with_judged_forgetting([], "it", claim, scores)) != is_exact


def test_the_infinite_value_of_a_single_run_is_shown():
    _, row = merge_trials([trial("slow", 0, after=math.inf)])
    assert row.scores["test-accuracy"] == math.inf


def test_a_case_stores_the_kinds_whatever_the_wording():
    noted = [CaseNote(wobble(1), "r1", 2), CaseNote(Note("Anything", "unconverged"))]
    read = list(notes_from_json({"format": 2, **notes_to_json(noted)}))
    assert read == noted
    assert [(one.note.kind, one.note.short) for one in read] == [
        ("wobble", "It wobbles by 1."),
        ("unconverged", "Anything"),
    ]


def test_the_notes_of_an_earlier_case_get_their_kinds():
    texts = [
        "Training had not converged: it rose. Any improvement is from training.",
        "A seed of this table was used for tuning: rr-du was tuned with the seed 0.",
        "With r2d, at the owner, peer 2, the forget accuracy stayed at 9.0 %. Check.",
        "fine-tune forgot only in part: the peers' mean fell. Use 'retrain'.",
    ]
    read = notes_from_json(upgraded("case.json", {"format": 1, "notes": texts}))
    assert [(one.note.kind, one.label) for one in read] == [
        ("unconverged", ""),
        ("tuning-seed", "rr-du"),
        ("weak-forgetting-at-owner", "r2d"),
        ("weak-forgetting", "fine-tune"),
    ]


@pytest.mark.long
def test_a_benchmark_warns_of_a_ruined_model_with_the_figures_of_a_named_seed():
    noisy = dfl.NewtonFisher(epsilon=0.001, recovery_rounds=0)
    study = {"request": dfl.ForgetRequest.whole_peer(1), "peers": [4], "rounds": 20}
    result = dfl.benchmark(protocols=[noisy], seeds=[5, 6], progress=False, **study)
    (note,) = (note for note in result.notes if note.kind == "lost-accuracy")
    assert note.startswith("newton-fisher lost accuracy: ")
    assert "seed 5; 2 of 2 runs" in note


@pytest.mark.long
def test_unconverged_training_gets_a_remedy():
    data = dfl.PeerData.load("digits", 12, "dirichlet", alpha=0.1)
    run = dfl.simulate("ring", data, "logistic", rounds=6)
    result = dfl.compare(run, dfl.ForgetRequest.whole_peer(3), ["retrain"])
    (note,) = (note for note in result.notes if note.kind == "unconverged")
    assert "more than 6 rounds" in note


@pytest.mark.long
def test_a_method_has_one_name_as_key_and_in_exports():
    run = dfl.simulate("ring", dfl.PeerData.load("digits", 4), "logistic", rounds=3)
    request = dfl.ForgetRequest.samples(3, [0, 2, 5])
    result = dfl.compare(run, request, ["salun", dfl.AtPeer(method="salun")])
    assert result["salun"] is result.outcomes[0]
    label = result.outcomes[0].label
    assert label not in result.to_latex() + result.to_markdown()
    for name in ("salun", label):
        assert r"SalUn\textsuperscript{N} & " in result.to_latex(names={name: "SalUn"})
