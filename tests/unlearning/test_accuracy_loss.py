"""Every outcome gives its test score before and after, and a note on a large loss."""

import html
import re
from dataclasses import replace

import pytest
import torch
from torch import nn

from dfl_unlearn import (
    AtPeer,
    FineTune,
    FlatModel,
    ForgetRequest,
    LocalSteps,
    NewtonFisher,
    PeerData,
    SimulationConfig,
    commit_outcome,
    compare,
    evaluate,
    load_run,
    simulate,
    unlearn,
)
from dfl_unlearn.cli.output import CommonOptions, print_outcome
from dfl_unlearn.data.subsampled_test_set import subsample_test_set
from dfl_unlearn.engine.scoring.inference import Predictor
from dfl_unlearn.models.curvature import natural_gradient_refit
from dfl_unlearn.unlearning import attempt, quick_sample, recovery_curve
from dfl_unlearn.unlearning.request_screening import Screening
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes

REQUEST = ForgetRequest.samples(3, range(5))
SIZES = (60, 75, 90, 105, 70)


def loss_notes(outcome):
    return [note for note in outcome.notes if note.startswith("lost accuracy")]


def mean(outcome, world="after"):
    return evaluate(outcome, f"test-{outcome.run.score}", world).rows[0]["value"]


@pytest.fixture(scope="module")
def non_iid():
    """A run whose peers are far less accurate than their average model."""
    config = SimulationConfig.plain(
        rounds=20, local=LocalSteps(learning_rate=0.2, epochs=5)
    )
    return simulate("ring", PeerData.load("digits", 10, "shards"), "logistic", config)


@pytest.fixture
def ending_in(monkeypatch):
    """Return a function that makes a protocol end in the given models."""
    fine_tune = FineTune.unlearn

    def protocol(params):
        def replaced(*arguments):
            outcome = fine_tune(*arguments)
            return replace(outcome, state=replace(outcome.state, params=params))

        monkeypatch.setattr(FineTune, "unlearn", replaced)
        return FineTune(rounds=1)

    return protocol


def thresholds(*errors):
    """Return classifiers of ``on_a_line`` with these error rates."""
    return torch.tensor([[1, -2.0 * error] for error in errors])


def on_a_line(tests):
    """Return a run whose peers classify evenly spaced numbers by their sign."""
    *parts, test = (
        (x[:, None], (x > 0).long())
        for x in (torch.linspace(-1, 1, size) for size in (*SIZES, tests))
    )
    run = simulate("ring", PeerData.from_tensors(parts, test), "logistic", rounds=1)
    return run.replaced(state=replace(run.state, params=thresholds(*[0] * 5)))


def regression(model="linear", shifts=(0,) * 5, config=None):
    draws = torch.Generator().manual_seed(0)

    def samples(size, shift=0):
        x = torch.randn(size, 3, generator=draws)
        return x, x.sum(1) + shift + 0.3 * torch.randn(size, generator=draws)

    data = PeerData.from_tensors(
        [*map(samples, SIZES, shifts, strict=True)], samples(300)
    )
    return simulate("ring", data, model, config or SimulationConfig.plain(rounds=40))


def with_correlation():
    def correlation(outputs, targets):
        return torch.corrcoef(torch.stack([outputs.flatten(), targets]))[0, 1]

    return FlatModel.from_module(nn.Linear(3, 1), "squared-error", metric=correlation)


@pytest.mark.parametrize("shared_above", [0, recovery_curve.SHARED_ABOVE])
@pytest.mark.parametrize(
    ("tests", "errors", "expected"),
    [
        (8000, [0.019] * 5, None),
        (8000, [0.021] * 5, "peers' mean test accuracy fell from 100.0 % to 97.9 %;"),
        (8000, [0.25] * 5, "to 75.0 % on 1,024 of 8,000 test samples;"),
        (100, [0.07] * 5, None),
        (100, [0.08] * 5, "to 92.0 %;"),
        (400, [0, 0, 0, 0.03, 0], "at peer 3, the test accuracy fell"),
        (400, [1e-4, 1e-4, 1e-4, 0.03, 1e-4], None),
        (400, [1e-4, 1e-4, 1e-4, 0.07, 1e-4], "at peer 3, the test accuracy fell"),
    ],
)
def test_a_loss_above_the_tolerance_gets_one_note(
    tests, errors, expected, shared_above, ending_in, monkeypatch
):
    monkeypatch.setattr(recovery_curve, "SHARED_ABOVE", shared_above)
    outcome = unlearn(on_a_line(tests), REQUEST, ending_in(thresholds(*errors)))
    assert len(loss_notes(outcome)) == (expected is not None)
    assert all(expected in note for note in loss_notes(outcome))


def test_an_owner_is_checked_even_if_the_mean_leaves_it_out(ending_in, monkeypatch):
    monkeypatch.setattr(quick_sample, "CURVE_PEERS", 2)
    request = ForgetRequest.whole_peers([1, 4])
    protocol = ending_in(thresholds(0, 0.05, 0, 0, 0.3))
    (note,) = loss_notes(unlearn(on_a_line(400), request, protocol))
    assert "at peer 4, the test accuracy fell from 100.0 % to 70.0 %" in note


def test_a_harmless_outcome_adds_one_small_pass_to_the_curve(ending_in, monkeypatch):
    run, passes, predict = on_a_line(8000), [], Predictor.__call__
    monkeypatch.setattr(
        Predictor, "__call__", lambda self, x: passes.append(len(x)) or predict(self, x)
    )
    curve = unlearn(run, REQUEST, ending_in(thresholds(*[1e-4] * 5))).recovery
    assert passes[-3:] == [curve.test_samples + 5] * 2 + [curve.test_samples]


def test_a_harmful_recovery_round_names_a_remedy_that_works(non_iid):
    outcome = unlearn(non_iid, REQUEST, "newton-fisher", reference=True)
    remedied = unlearn(non_iid, REQUEST, NewtonFisher(recovery_rounds=0))
    (note,) = loss_notes(outcome)
    corrected = outcome.recovery.test_accuracy[0]
    assert mean(remedied) > mean(outcome) + 0.03
    assert note.endswith(
        f"fell from {100 * corrected:.1f} % to {100 * mean(outcome):.1f} %; set "
        "recovery_rounds=0"
    )
    assert not loss_notes(remedied)


def test_the_recovery_round_of_a_regression_is_checked_too():
    config = SimulationConfig.plain(rounds=5, local=LocalSteps(epochs=3))
    run = regression(shifts=(2, 2, 0, -2, -1), config=config)
    (note,) = loss_notes(unlearn(run, REQUEST, "newton-fisher"))
    assert re.search(
        r"test error rose from .*recovery_rounds=0.* loses accuracy too", note
    )
    (note,) = loss_notes(unlearn(run, REQUEST, NewtonFisher(recovery_rounds=0)))
    assert "recovery" not in note


def test_a_consensus_must_be_as_good_as_the_averaged_model(ending_in):
    run = on_a_line(400)
    apart = thresholds(0.3, -0.3, 0.2, -0.4, 0.2)
    run = run.replaced(state=replace(run.state, params=apart))
    (note,) = loss_notes(unlearn(run, REQUEST, ending_in(thresholds(*[0.1] * 5))))
    assert re.search(r"averaged original model.* from 100.0 % to 90.0 %", note)
    assert not loss_notes(unlearn(run, REQUEST, ending_in(1.1 * apart)))


@pytest.mark.parametrize("protocol", ["retrain", "fine-tune", "fast-retrain"])
def test_non_iid_peers_are_no_loss(non_iid, protocol):
    assert not loss_notes(unlearn(non_iid, REQUEST, protocol))


def test_classes_of_this_and_earlier_requests_are_no_loss():
    run = simulate("ring", PeerData.load("digits", 4), "logistic", rounds=30)
    first = unlearn(run, ForgetRequest.class_(0), FineTune(rounds=1))
    second = unlearn(first.as_run(), ForgetRequest.class_(6), "newton-fisher")
    assert mean(second) < mean(second, "before") - 0.1
    assert not loss_notes(second)


def test_a_loss_that_retraining_shares_gets_no_note():
    run, request = regression(shifts=(1, 1, 1, -3, 1)), ForgetRequest.whole_peer(3)
    (note,) = loss_notes(unlearn(run, request, FineTune(rounds=20)))
    assert "reference=True" in note
    assert not loss_notes(unlearn(run, request, FineTune(rounds=20), reference=True))
    assert not loss_notes(unlearn(run, request, "retrain"))


@pytest.mark.parametrize(
    ("model", "words"),
    [(lambda: "linear", "error rose from"), (with_correlation, "metric fell from")],
)
def test_scores_without_classes_are_printed_and_checked(model, words, ending_in):
    run = regression(model())
    assert not loss_notes(unlearn(run, REQUEST, "fine-tune"))
    outcome = unlearn(run, REQUEST, ending_in(-run.state.params))
    before, after = mean(outcome, "before"), mean(outcome)
    assert f"{words} {before:.3g} to {after:.3g};" in loss_notes(outcome)[0]
    assert re.search(f"{after:.4f}, before -?{before:.4f}", str(outcome))


def test_pinned_changes_count_before_and_after(non_iid):
    first = unlearn(non_iid, REQUEST, AtPeer(reentry="pinned"))
    assert "at peer 3" in loss_notes(first)[0]
    second = unlearn(first.as_run(), ForgetRequest.samples(1, [0, 1]), "fine-tune")
    assert f"{mean(second):.4f}, before {mean(first):.4f}" in str(second)


def test_peers_with_local_layers_are_scored_with_them():
    config = SimulationConfig.plain(rounds=20, local_layers=("bias",))
    run = regression(nn.Linear(3, 1), (2, 2, 0, -2, -1), config)
    outcome = unlearn(run, REQUEST, FineTune(rounds=1))
    assert f"{mean(outcome):.4f}, before {mean(outcome, 'before'):.4f}" in str(outcome)


def test_a_large_summary_uses_one_named_subset(non_iid, monkeypatch):
    monkeypatch.setattr(quick_sample, "MOST_WORK", 4 * 200 * non_iid.model.size)
    outcome = unlearn(non_iid, REQUEST, "newton-fisher", reference=True)
    test = subsample_test_set(non_iid.data.test, 10, 200)

    def accuracy(source):
        logits = non_iid.model.predict_all(source.state.params, test.inputs)
        return (logits.argmax(2) == test.labels).double().mean(1)[[0, 2, 5, 7]].mean()

    pattern = r"test accuracy +(\S+), before (\S+), retrained (\S+) \((.*)\)"
    scores = re.search(pattern, str(outcome))
    expected = [float(accuracy(x)) for x in (outcome, non_iid, outcome.reference)]
    assert [*map(float, scores.groups()[:3])] == pytest.approx(expected, abs=6e-5)
    assert scores[4] == (
        f"each measured on 200 of {len(non_iid.data.test)} test samples and 4 of 10 "
        "peers"
    )


def test_the_check_changes_nothing_but_the_notes(non_iid, monkeypatch):
    checked = unlearn(non_iid, REQUEST, "newton-fisher")
    monkeypatch.setattr(attempt, "add_accuracy_loss_note", lambda outcome, _: outcome)
    unchecked = unlearn(non_iid, REQUEST, "newton-fisher")
    assert checked.notes[:-1] == unchecked.notes != checked.notes
    assert checked.state.params.equal(unchecked.state.params)
    assert checked.ledger.head == unchecked.ledger.head
    assert checked.certificate == unchecked.certificate


def test_an_outcome_held_for_review_reports_its_loss_once(ending_in):
    protocol = ending_in(thresholds(*[0.3] * 5))
    outcome = unlearn(on_a_line(400), REQUEST, protocol, screening=Screening())
    assert str(outcome).count("fell from") == 1


@pytest.mark.long
def test_tables_reports_and_commands_show_the_note_once(
    non_iid, capsys, tmp_path, monkeypatch
):
    # An earlier test's command may have left --quiet set.
    monkeypatch.setattr("dfl_unlearn.cli.output.common", CommonOptions())
    result = compare(non_iid, REQUEST, ["newton-fisher", "retrain"])
    (note,) = loss_notes(result["newton-fisher"])
    print_outcome(result["newton-fisher"], result.tables[0])
    report = result.write_report(tmp_path / "report.html").read_text("utf-8")
    for text in (str(result), html.unescape(report), capsys.readouterr().out):
        assert " ".join(text.split()).count(note) == 1


@pytest.mark.long
def test_scores_and_note_are_reloaded_and_erased(non_iid, tmp_path):
    def stored():
        files = (file for file in tmp_path.rglob("*") if file.is_file())
        return any(b"lost accuracy" in file.read_bytes() for file in files)

    non_iid.save(tmp_path)
    run = load_run(tmp_path)
    outcome = unlearn(run, REQUEST, "newton-fisher", reference=True, folder=tmp_path)
    (reloaded,) = load_outcomes(load_run(tmp_path))
    assert str(reloaded) == str(outcome)
    (note,) = loss_notes(reloaded)
    assert note.kind == "lost-accuracy"
    assert note.short.endswith("%")
    assert note.advice == "set recovery_rounds=0"
    assert stored()
    commit_outcome(outcome).erase()
    assert not stored()
    later = unlearn(load_run(tmp_path), ForgetRequest.class_(2), "fine-tune")
    assert f"before {mean(outcome):.4f}" in str(later)


@pytest.mark.long
def test_lost_accuracy_is_printed_where_the_retain_loss_hides_it(monkeypatch):
    run = simulate("ring", PeerData.load("digits", 4), "mlp")
    monkeypatch.setattr(natural_gradient_refit, "_WAY_BACK", 0.95)
    monkeypatch.setattr(natural_gradient_refit, "_RATE", 1e-6)
    monkeypatch.setattr(natural_gradient_refit, "_TOLERATED", 1e6)
    result = compare(run, REQUEST, "newton-fisher", reference=False)
    (note,) = loss_notes(result["newton-fisher"])
    assert "recovery_rounds=0" not in note
    assert note in " ".join(str(result).split())
