"""The plot of a sequence of requests shows what was spent, and what has no bound."""

import math
from itertools import accumulate

import pytest
from networks import blobs

import dfl_unlearn as dfl
from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.reporting.results.method_styles import method_styles

DATA = blobs([14, 9, 11, 8])


def served(protocols, **settings):
    config = dfl.SimulationConfig.plain(rounds=6, evaluate_every=2, **settings)
    run, outcomes = dfl.simulate("path", DATA, "logistic", config), []
    for k, protocol in enumerate(protocols):
        request = dfl.ForgetRequest.samples(k % 2, [2 * k, 2 * k + 1])
        outcomes.append(dfl.unlearn(run, request, protocol))
        run = outcomes[-1].as_run().train(2)
    return run, outcomes


def steps_in(figure):
    """Return a row per request, with a column per metric."""
    frame = figure.frame()
    wide = frame.pivot(index="step", columns="metric", values="mean")
    return wide.join(frame.groupby("step")["claim"].first())


@pytest.fixture(scope="module")
def mixed():
    newton = [dfl.NewtonFisher(epsilon=epsilon) for epsilon in (2.0, 0.5)]
    return served(["retrain", *newton, dfl.FineTune(rounds=3)])


def test_each_request_has_its_score_cost_and_weakest_guarantee(mixed):
    run, outcomes = mixed
    rows = steps_in(dfl.plot(run, "requests"))
    assert rows.index.tolist() == [1, 2, 3, 4]
    assert rows["claim"].tolist() == ["exact", "certified", "certified", "none"]
    largest = [0, 2, 2, math.inf]
    assert rows["epsilon-spent"].tolist() == pytest.approx(largest, rel=1e-3)
    sent = accumulate(outcome.cost.payload_bytes for outcome in outcomes)
    assert rows["cost-payload-bytes"].tolist() == list(sent)
    scores = [outcome.to_frame()["test-accuracy"].item() for outcome in outcomes]
    assert rows["test-accuracy"].tolist() == pytest.approx(scores)


def test_exact_certified_and_unbounded_requests_are_at_different_heights(mixed):
    axes = dfl.plot(mixed[0], "requests", size="column").axes[2]
    ticks = {x.get_text(): x.get_position()[1] for x in axes.get_yticklabels()}
    assert axes.lines[0].get_ydata().tolist() == pytest.approx(
        [ticks["exact"], 2, 2, ticks["no bound"]], rel=1e-3
    )
    assert ticks["exact"] < ticks["0"] < ticks["2"] < ticks["no bound"]
    assert axes.lines[0].get_markerfacecolor() == "#ffffff"


def test_a_request_from_unreleased_state_charges_the_earlier_account():
    secret = dfl.NewtonFisher(residual_cap=1.0, state_policy="secret_state")
    requests = [dfl.ForgetRequest.samples(peer, [0, 1]) for peer in (2, 1)]
    run = dfl.unlearn(served([])[0], requests, secret).as_run()
    spent = max(row.epsilon for row in run.ledger.table())
    assert spent > 1.2
    rows = steps_in(dfl.plot(run, "requests"))
    assert rows["epsilon-spent"].tolist() == pytest.approx([1, spent], rel=1e-3)


def test_a_guarantee_that_has_ended_has_no_bound():
    run, _ = served(["newton-fisher"])
    run = run.replaced(state=run.state, history=run.history)
    row = steps_in(dfl.plot(run, "requests")).loc[1]
    assert (row["claim"], row["epsilon-spent"]) == ("heuristic", math.inf)


def test_private_training_adds_the_epsilon_of_each_sample():
    run, (outcome,) = served(["retrain"], trainer=dfl.DpGossip(noise_multiplier=2.0))
    (spent,) = dfl.plot(run, "requests").axes[3].lines[0].get_ydata()
    assert spent == pytest.approx(outcome.privacy.epsilon)


def test_several_runs_have_the_colours_of_their_protocols():
    runs = {"$a$": served(["retrain"])[0], "b": served(["fine-tune"])[0]}
    figure = dfl.plot({**runs, "none": served([])[0]}, "requests", size="page")
    styles = method_styles(["retrain", "fine-tune"])
    colours = [key.get_color() for key in figure.legends[0].legend_handles]
    assert colours[:2] == [styles["retrain"].colour, styles["fine-tune"].colour]
    assert figure.frame()["series"].unique().tolist() == ["$a$", "b"]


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
        dfl.plot(dfl.load_run(tmp_path, data=DATA), "accuracy-bytes")
    figure = dfl.plot(dfl.load_run(tmp_path, data=DATA), "requests")
    assert [len(axes.get_yticks()) > 0 for axes in figure.axes] == [True, False, True]
    row = steps_in(figure).loc[1]
    assert (row["claim"], math.isnan(row["cost-payload-bytes"])) == ("exact", True)
