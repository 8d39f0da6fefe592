"""The plot of a sequence of requests shows what was spent, and what has no bound."""

import math

import pytest
from networks import blobs

import dfl_unlearn as dfl
from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.reporting.results.figure_data.method_styles import method_styles

DATA = blobs([14, 9, 11, 8])


def served(protocols, **settings):
    config = dfl.SimulationConfig.plain(rounds=6, evaluate_every=2, **settings)
    run, outcomes = dfl.simulate("path", DATA, "logistic", config), []
    for k, protocol in enumerate(protocols):
        request = dfl.ForgetRequest.samples(k % 2, [2 * k, 2 * k + 1])
        outcomes.append(dfl.unlearn(run, request, protocol))
        run = outcomes[-1].as_run().train(2)
    return run, outcomes


def requests_in(figure):
    frame = figure.frame()
    return frame[frame["request"] != ""]


@pytest.fixture(scope="module")
def mixed():
    newton = [dfl.NewtonFisher(epsilon=epsilon) for epsilon in (2.0, 0.5)]
    return served(["retrain", *newton, dfl.FineTune(rounds=3)])


def test_each_request_has_its_round_score_cost_and_epsilon(mixed):
    run, outcomes = mixed
    rows = requests_in(dfl.plot(run, "requests"))
    assert rows["round"].tolist() == [outcome.state.round for outcome in outcomes]
    assert rows["claim"].tolist() == ["exact", "certified", "certified", "none"]
    own, largest = [0, 2, 0.5, math.inf], [0, 2, 2, math.inf]
    assert rows["request-epsilon"].tolist() == pytest.approx(own, rel=1e-3)
    assert rows["epsilon"].tolist() == pytest.approx(largest, rel=1e-3)
    one_round, sent = run.traffic().bytes[0], 0
    for k, (outcome, row) in enumerate(zip(outcomes, rows.itertuples(), strict=True)):
        sent += outcome.cost.payload_bytes
        assert rows["cost-payload-bytes"].iloc[k] == sent + (6 + 2 * k) * one_round
        score = dfl.evaluate(outcome, "test-accuracy", "after").rows[0]["value"]
        assert row.mean == pytest.approx(score)


def test_exact_certified_and_unbounded_requests_are_at_different_heights(mixed):
    axes = dfl.plot(mixed[0], "requests", size="column").axes[2]
    ticks = {x.get_text(): x.get_position()[1] for x in axes.get_yticklabels()}
    heights = [float(line.get_ydata()[0]) for line in axes.lines[1:]]
    assert heights == pytest.approx(
        [ticks["exact"], 2, 0.5, ticks["no bound"]], rel=1e-3
    )
    assert ticks["exact"] < ticks["0"] < ticks["2"] < ticks["no bound"]
    assert axes.lines[-1].get_markerfacecolor() == "#ffffff"


def test_a_request_from_unreleased_state_charges_the_earlier_account():
    secret = dfl.NewtonFisher(residual_cap=1.0, state_policy="secret_state")
    requests = [dfl.ForgetRequest.samples(peer, [0, 1]) for peer in (2, 1)]
    run = dfl.unlearn(served([])[0], requests, secret).as_run()
    spent = max(row.epsilon for row in run.ledger.table())
    assert spent > 1.2
    rows = requests_in(dfl.plot(run, "requests"))
    assert rows["epsilon"].tolist() == pytest.approx([1, spent], rel=1e-3)


def test_a_guarantee_that_has_ended_has_no_bound():
    run, _ = served(["newton-fisher"])
    run = run.replaced(state=run.state, history=run.history)
    (row,) = requests_in(dfl.plot(run, "requests")).itertuples()
    assert (row.claim, row.epsilon) == ("heuristic", math.inf)


def test_private_training_adds_the_epsilon_of_each_sample():
    run, (outcome,) = served(["retrain"], trainer=dfl.DpGossip(noise_multiplier=2.0))
    figure = dfl.plot(run, "requests")
    rounds, spent = figure.axes[3].lines[0].get_data()
    before, after = spent[rounds == outcome.state.round]
    known = [each.privacy.epsilon for each in (outcome.run, outcome, run)]
    assert [before, after, spent[-1]] == pytest.approx(known)
    assert spent[0] == 0


def test_several_runs_have_the_colours_of_their_protocols():
    runs = {"$a$": served(["retrain"])[0], "b": served(["fine-tune"])[0]}
    figure = dfl.plot({**runs, "none": served([])[0]}, "requests", size="page")
    styles = method_styles(["retrain", "fine-tune"])
    colours = [key.get_color() for key in figure.legends[0].legend_handles]
    assert colours[:2] == [styles["retrain"].colour, styles["fine-tune"].colour]
    frame = figure.frame()
    assert frame["series"].unique().tolist() == ["$a$", "b", "none"]
    assert frame[frame["series"] == "none"]["epsilon"].isna().all()


def test_a_run_without_a_request_is_refused():
    with pytest.raises(MissingInputError, match=r"requests: .*as_run"):
        dfl.plot(served([])[0], "requests")


def test_accuracy_against_bytes_ends_after_the_last_request(mixed):
    outcome = mixed[1][-1]
    run = outcome.as_run()
    last = dfl.plot(run, "accuracy-bytes").frame().iloc[-1]
    score = dfl.evaluate(outcome, "test-accuracy", "after").rows[0]["value"]
    assert (last["cost-payload-bytes"], last["mean"]) == (
        run.traffic().bytes[-1],
        pytest.approx(score),
    )


def test_a_run_with_one_protocol_has_its_colour_against_bytes():
    names = ["retrain", "fine-tune"]
    runs = {f"with {name}": served([name])[0] for name in names}
    lines = dfl.plot(runs, "accuracy-bytes").axes[0].lines
    styles = method_styles(names)
    assert [line.get_color() for line in lines] == [styles[x].colour for x in names]


def test_the_refusal_after_erasure_names_it(tmp_path):
    run = dfl.simulate("path", DATA, "logistic", rounds=4, folder=tmp_path)
    request = dfl.ForgetRequest.samples(1, [0, 3])
    outcome = dfl.unlearn(run, request, "retrain", folder=tmp_path)
    dfl.commit_outcome(outcome).erase()
    with pytest.raises(MissingInputError, match=r"before erase\(\) deletes"):
        dfl.plot(dfl.load_run(tmp_path, data=DATA), "requests")
