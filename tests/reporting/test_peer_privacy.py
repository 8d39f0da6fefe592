"""Each peer's privacy, the epsilon by round, and what a later retraining covers."""

import json
import math
from dataclasses import dataclass, replace
from functools import cache

import networkx as nx
import numpy as np
import pytest
import torch
from typer.testing import CliRunner

import dfl_unlearn as dfl
from dfl_unlearn.cli import app
from dfl_unlearn.engine.run_events import ServedRequests
from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.reporting.figure_data import spent_epsilon
from dfl_unlearn.simulation.after_requests.erasure_receipt import receipt_text

DRAWS = torch.Generator().manual_seed(1)
INPUTS = torch.rand(80, 3, generator=DRAWS) / 2
LABELS = INPUTS.argmax(dim=1)
PARTS = [(INPUTS[a:b], LABELS[a:b]) for a, b in ((0, 10), (10, 32), (32, 47), (47, 60))]
DATA = dfl.PeerData.from_tensors(PARTS, test=(INPUTS[60:], LABELS[60:]))
GRAPH = nx.path_graph(["dora", "carl", "bea", "abe"])
ORDERS = [*np.arange(2, 11, 0.25), *range(11, 64)]
samples = dfl.ForgetRequest.samples


def trained(rounds=6, folder=None, **settings):
    config = dfl.SimulationConfig.plain(rounds=rounds, **settings)
    return dfl.simulate(GRAPH, DATA, "logistic", config, folder=folder)


def served(run, request, protocol):
    return dfl.unlearn(run, request, protocol).as_run()


def test_a_run_without_noise_has_no_retained_privacy():
    run = trained(privacy_budget=dfl.PrivacyBudget(epsilon_max=5))
    run = served(run, samples("carl", [1, 2, 7]), dfl.NewtonFisher(epsilon=2))
    run = served(run, samples("carl", [3, 4]), dfl.NewtonFisher(epsilon=0.5))
    run = served(run, samples("abe", [0, 5]), "fine-tune")
    run = served(run, dfl.ForgetRequest.whole_peer("dora"), "newton-fisher")
    frame = run.privacy_by_peer().to_frame()
    assert list(frame.index) == ["dora", "carl", "bea", "abe"]
    inf, nan = math.inf, math.nan
    np.testing.assert_equal(frame["retained-epsilon"].tolist(), [nan, inf, inf, inf])
    assert frame["forgotten"].tolist() == [10, 5, 0, 2]
    assert frame["claim"].tolist() == ["certified", "certified", "", "none"]
    np.testing.assert_allclose(frame["epsilon"], [1, 2, nan, nan], rtol=1e-6)
    np.testing.assert_allclose(frame["budget-left"], [4, 3, 5, 5], rtol=1e-6)


@pytest.mark.long
def test_a_private_run_shows_its_bound_and_noise():
    trainer = dfl.DpGossip(noise_multiplier=2.5, rate=0.2)
    run = trained(trainer=trainer, privacy_budget=dfl.PrivacyBudget(epsilon_max=4))
    frame = run.privacy_by_peer().to_frame()
    expected = opacus_epsilon(trainer, 6)
    np.testing.assert_allclose(frame["retained-epsilon"], expected, rtol=0.02)
    np.testing.assert_allclose(frame["budget-left"], 4 - expected, rtol=0.02)
    assert "noise multiplier 2.5" in str(run)
    left = served(run, dfl.ForgetRequest.whole_peer("bea"), dfl.FineTune(rounds=2))
    budgets = left.privacy_by_peer().to_frame()["budget-left"]
    assert budgets["bea"] == budgets["abe"] < 4 - expected


def test_reading_samples_without_noise_ends_every_peers_privacy():
    run = trained(trainer=dfl.DpGossip(epsilon=3))
    run = served(run, samples("bea", [0, 3]), "newton-fisher")
    frame = run.privacy_by_peer().to_frame()
    assert set(frame["retained-epsilon"]) == {math.inf}
    assert frame["claim"]["bea"] == "certified"
    curve = dfl.plot(run, "epsilon").frame()
    is_after = (curve["request"] == "r0") | (curve["round"] > 6)
    assert np.isinf(curve["sample-epsilon"]).equals(is_after.rename("sample-epsilon"))


@pytest.mark.long
def test_the_command_needs_no_data_for_the_table(tmp_path):
    run = trained(folder=tmp_path / "run")
    everything = samples("dora", list(range(10)), normalization="fixed")
    run = dfl.commit_outcome(dfl.unlearn(run, everything, "retrain"))
    printed = CliRunner().invoke(app, ["ledger", str(run.folder)]).output
    assert str(run.privacy_by_peer()) in printed


@pytest.mark.parametrize("owner", ["peer:1", "peer:carl"])
def test_an_account_without_entries_has_no_epsilon(owner):
    budget = dfl.PrivacyBudget(epsilon_max=5)
    ledger = trained(trainer=dfl.DpGossip(epsilon=3), privacy_budget=budget).ledger
    assert ledger.epsilon("*", "public", 1e-5) == pytest.approx(3, rel=1e-3)
    assert ledger.remaining(owner, "public") == 5
    with pytest.raises(MissingInputError, match="privacy_by_peer"):
        ledger.epsilon(owner, "public", 1e-5)
    with pytest.raises(MissingInputError, match="privacy_by_peer"):
        ledger.spent(owner, "public")


@cache
def opacus_round(rate, noise_multiplier):
    from opacus.accountants.analysis.rdp import compute_rdp

    return compute_rdp(
        q=rate, noise_multiplier=noise_multiplier, steps=1, orders=ORDERS
    )


def opacus_epsilon(trainer, steps):
    from opacus.accountants.analysis.rdp import get_privacy_spent

    rdp = steps * opacus_round(trainer.rate, trainer.noise_multiplier)
    return get_privacy_spent(orders=ORDERS, rdp=rdp, delta=1e-5)[0]


def private_runs():
    """Yield a run, and the number of noisy steps behind ten of its rounds."""
    run = trained(60, trainer=dfl.DpGossip(noise_multiplier=1.5, rate=0.1))
    yield run, {t: t for t in (1, 2, 3, 5, 8, 13, 21, 34, 55, 60)}
    run = trained(40, trainer=dfl.DpGossip(epsilon=6, rate=0.4)).train(10)
    yield run, {t: t for t in range(5, 51, 5)}
    run = trained(20, trainer=dfl.DpGossip(noise_multiplier=2.0, rate=0.25))
    run = served(run, samples("carl", [0, 2]), dfl.FineTune(rounds=5)).train(5)
    run = served(run, samples("abe", [1, 4]), "retrain").train(10)  # repeats 30 rounds
    yield (
        run,
        {t: t for t in (4, 20, 22, 25, 29)} | {t: t + 30 for t in (30, 31, 33, 37, 40)},
    )


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
def test_the_curve_of_epsilon_agrees_with_opacus():
    for run, steps in private_runs():
        expected = [opacus_epsilon(run.config.private, n) for n in steps.values()]
        by_round = dfl.plot(run, "epsilon").frame().groupby("round")["sample-epsilon"]
        np.testing.assert_allclose(by_round.last()[list(steps)], expected, rtol=0.02)
        assert by_round.last().iloc[-1] == run.privacy.epsilon


def test_a_thinned_curve_is_never_drawn_below_the_accountant(monkeypatch):
    run = trained(30, trainer=dfl.DpGossip(noise_multiplier=1.5, rate=0.3))
    proven = dfl.plot(run, "epsilon").frame()["sample-epsilon"].to_numpy()
    monkeypatch.setattr(spent_epsilon, "MOST_ROUNDS", 4)
    (line,) = dfl.plot(run, "epsilon").axes[0].lines
    corners = line.get_path().vertices
    assert len(line.get_xdata()) == 5
    drawn = np.interp(np.arange(1, 31) - 1e-6, *corners.T)
    assert (drawn >= proven[1:]).all()
    assert drawn[-1] == proven[-1]


def test_the_plot_refuses_a_run_that_spent_nothing():
    with pytest.raises(dfl.errors.MissingInputError, match="train with DpGossip"):
        dfl.plot(trained(), "epsilon")


@dataclass(frozen=True)
class UntilForgotten:
    """Trains for a number of rounds that depends on the forget set."""

    def unlearn(self, run, request, rng):
        peers = dfl.ProtocolContext(self, run, request, rng)
        labels = run.data.store.labels[request.mask(run.data)]
        peers.train(1 + int(labels.sum()), "restart")
        return peers.outcome()


def first_line(run):
    lines = receipt_text(run, "run", "today", ()).splitlines()
    return next(line for line in lines if line.startswith("- r0"))


@pytest.mark.usefixtures("temporary_names")
@pytest.mark.parametrize(
    ("first", "rounds", "second", "is_covered"),
    [
        ("until-forgotten", 2, "retrain", False),
        ("until-forgotten", 0, "short-retrain", False),  # it keeps the round
        ("until-forgotten", 0, "retrain", True),  # it turns the round back
        ("fine-tune", 2, "retrain", True),
    ],
)
def test_retraining_does_not_cover_chosen_rounds(first, rounds, second, is_covered):
    dfl.protocols.register("until-forgotten")(UntilForgotten)
    run = served(trained(), samples("carl", [0, 1]), first).train(rounds)
    run = served(run, samples("abe", [2, 3]), second)
    assert first_line(run).endswith("(exact)") == is_covered
    assert first_line(run).endswith("number of rounds") != is_covered
    assert ("covered by the retraining" in str(run.privacy_by_peer())) == is_covered
    later = run.privacy_by_peer().to_frame()["later-retraining"]
    assert first_line(run).endswith(later["carl"].removeprefix("r0: "))
    assert later["carl"] != later["abe"] == ""


@pytest.mark.parametrize("adaptive", [0, 1])
def test_retraining_covers_adaptive_requests_under_a_condition(adaptive, tmp_path):
    run = trained()
    for number, peer in enumerate(["carl", "bea"]):
        request = samples(peer, [0, 1], adaptive=number == adaptive)
        run = served(run, request, "fine-tune")
    run = served(run, samples("abe", [2, 3]), "retrain")
    stored = dfl.load_run(run.save(tmp_path / "run").folder, data=DATA)
    assert first_line(run).endswith("(exact, conditional)")
    assert first_line(stored) == first_line(run)


def test_an_older_folder_knows_its_adaptive_requests(tmp_path):
    run = trained(folder=tmp_path / "run")
    adaptive = replace(samples("carl", [0, 1]), adaptive=True)
    for request, protocol in (adaptive, "fine-tune"), (samples(0, [5]), "retrain"):
        run = dfl.commit_outcome(dfl.unlearn(run, request, protocol))
    manifest = json.loads((run.folder / "manifest.json").read_text())
    del manifest["carried_out"][0]["adaptive"]
    manifest["format"] = 9
    (run.folder / "manifest.json").write_text(json.dumps(manifest))
    assert first_line(dfl.load_run(run.folder, data=DATA)).endswith("conditional)")


def test_a_later_request_looks_up_the_guarantees_no_more_often(monkeypatch):
    lookups = []
    look_up = ServedRequests.__call__

    def counted(served):
        lookups[-1] += 1
        return look_up(served)

    monkeypatch.setattr(ServedRequests, "__call__", counted)
    run = trained()
    for index in range(5):
        lookups.append(0)
        run = served(run, samples(1, [index]), "newton-fisher")
    assert 0 < lookups[-1] <= lookups[1]
    assert len(run.ledger.guarantees()) == 5
