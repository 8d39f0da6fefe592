"""The controls of the remaining influence: floor, aligned share and notes."""

from dataclasses import dataclass, replace

import numpy as np
import pandas as pd
import pytest
import torch
from dated_requests import DATA, KINDS, TUNING, at_peers, trained
from sequences.custom_protocols import register

import dfl_unlearn as dfl
from dfl_unlearn import evaluate, unlearn
from dfl_unlearn.accounting.certificate import Assumption
from dfl_unlearn.engine.personal_state import personalized_params
from dfl_unlearn.evaluation.metrics import remaining_influence
from dfl_unlearn.evaluation.twin.twin_outcome import twin_outcome
from dfl_unlearn.unlearning.certificates.rounding_margin import ROUNDING

INFLUENCE, ALIGNED = "remaining-influence", "aligned-influence"
FLOOR = "influence-rounding-floor"
DATED = KINDS["peer"]
PEER = DATED.undated


@dataclass(frozen=True, kw_only=True)
class Scaling:
    """Multiplies the models by a factor, and adds a multiple of their last bits."""

    factor: float = 1.0
    amplified: float = 0.0

    def unlearn(self, run, request, rng):
        peers = dfl.ProtocolContext(self, run, request)
        last_bits = peers.models.contiguous().view(torch.int64) % 2
        peers.adopt(self.factor * peers.models + self.amplified * last_bits.double())
        return peers.outcome()


@dataclass(frozen=True)
class Idle:
    """Changes nothing, and claims exactness up to rounding."""

    def unlearn(self, run, request, rng):
        fresh = dfl.Retrain().unlearn(run, request, rng)
        bound = Assumption(name=ROUNDING, value=1e-6, source="proven")
        claim = fresh.certificate
        claim = replace(claim, assumptions=(*claim.assumptions, bound))
        return replace(fresh, protocol=self, state=run.state, certificate=claim)


@pytest.fixture(autouse=True)
def registered(monkeypatch):
    register(monkeypatch, {"scaling": Scaling, "idle": Idle})


def kinds(table):
    return [note.kind for note in table.notes]


@pytest.mark.parametrize("asked", [PEER, DATED], ids=repr)
def test_the_aligned_share_projects_on_the_original_difference(asked):
    outcome = unlearn(trained(), asked, TUNING)
    twin = twin_outcome(outcome)
    before = (trained().state.params - twin.run.state.params).flatten()
    after = (outcome.state.params - twin.state.params).flatten()
    table = evaluate(outcome, ALIGNED)
    expected = float(after @ before / (before @ before))
    assert 0.05 < expected < 0.95
    assert at_peers(table, ALIGNED).mean() == pytest.approx(expected, rel=1e-9)
    assert at_peers(table, ALIGNED, "before").mean() == pytest.approx(1)
    squares = at_peers(evaluate(outcome, INFLUENCE), INFLUENCE, "before") ** 2
    assert at_peers(table, ALIGNED, "before") == pytest.approx(squares / squares.mean())


def test_the_aligned_share_includes_the_pinned_changes_of_both_worlds():
    pinned = dfl.AtPeer(method="gradient-ascent", reentry="pinned")
    outcome = unlearn(trained(), PEER, pinned)
    twin = twin_outcome(outcome)
    ours, theirs = (
        personalized_params(each.state.params, each.personal)
        for each in (outcome, twin)
    )
    assert not theirs.equal(twin.state.params)
    before = (trained().state.params - twin.run.state.params).flatten()
    expected = float((ours - theirs).flatten() @ before / (before @ before))
    measured = at_peers(evaluate(outcome, ALIGNED), ALIGNED).mean()
    assert measured == pytest.approx(expected, rel=1e-9)


def test_the_aligned_share_has_a_sign():
    table = evaluate(
        unlearn(trained(), PEER, Scaling(factor=-2.0)), [INFLUENCE, ALIGNED]
    )
    assert at_peers(table, INFLUENCE).mean() == pytest.approx(2)
    assert at_peers(table, ALIGNED).mean() == pytest.approx(-2)


def test_the_floor_is_what_the_next_float_alone_gives():
    outcome = unlearn(trained(), PEER, Scaling(amplified=0.5))
    table = evaluate(outcome, [INFLUENCE, FLOOR, "twin-parameter-distance"])
    # Every last bit flips, and moves its parameter by 0.5.
    apart = 0.5 * np.sqrt(trained().model.size)
    before = at_peers(table, "twin-parameter-distance", "before").mean()
    np.testing.assert_allclose(at_peers(table, FLOOR), apart / before, rtol=1e-9)
    assert kinds(table) == [FLOOR, "twin-limits"]
    assert f"of {100 * apart / before:,.0f} %" in table.notes[0]
    assert table.notes[0] in str(table)


def test_the_floor_of_a_dated_request_changes_the_models_of_its_round():
    table = evaluate(unlearn(trained(), DATED, Scaling(amplified=0.5)), FLOOR)
    assert at_peers(table, FLOOR).min() > 1


@pytest.mark.parametrize("protocol", ["fed-eraser", "fed-recovery", "pdudt"])
def test_a_protocol_that_replays_training_has_a_share_but_no_floor(protocol):
    outcome = unlearn(trained(), PEER, protocol)
    twin = twin_outcome(outcome)
    before = (trained().state.params - twin.run.state.params).norm(dim=1)
    after = (outcome.state.params - twin.state.params).norm(dim=1)
    table = evaluate(outcome, [INFLUENCE, FLOOR])
    np.testing.assert_allclose(at_peers(table, INFLUENCE), after / before.mean())
    assert np.isnan(at_peers(table, FLOOR)).all()


def test_the_prediction_distance_of_a_table_has_the_units_of_its_target():
    x, noise = np.random.default_rng(0).normal(size=(2, 60))
    sites = np.repeat(["c", "a", "b"], [30, 10, 20])
    rows = pd.DataFrame({"site": sites, "x": x, "cost": 1000 * (x + noise / 2)})
    data = dfl.PeerData.from_table(rows, label="cost", peer="site")
    run = dfl.simulate("path", data, "linear", rounds=6, seed=0)
    outcome = unlearn(run, dfl.ForgetRequest.whole_peer("a"), TUNING)
    inputs = data.local("a").inputs
    with torch.no_grad():
        ours, theirs = (
            data.preprocessing.original_targets(
                each.module("b", preprocess=False)(inputs).flatten()
            )
            for each in (run, twin_outcome(outcome).run)
        )
    name = "twin-prediction-distance"
    found = at_peers(evaluate(outcome, name), name, "before")
    expected = float((ours - theirs).abs().mean())
    assert found[run.topology.peer_index("b")] == pytest.approx(expected, rel=1e-4)


def test_a_stable_protocol_gets_only_the_general_line_and_the_named_rows():
    table = evaluate(unlearn(trained(), PEER, TUNING), INFLUENCE)
    assert kinds(table) == ["twin-limits"]
    assert {row["metric"] for row in table.rows} == {INFLUENCE}
    assert not evaluate(unlearn(trained(), PEER, TUNING), "test-accuracy").notes


def test_an_exact_result_is_not_repeated_for_its_floor(monkeypatch):
    monkeypatch.delattr(remaining_influence, "with_other_rounding")
    table = evaluate(unlearn(trained(), PEER, "retrain"), [FLOOR, ALIGNED])
    assert at_peers(table, [FLOOR, ALIGNED]).tolist() == [0] * 2 * DATA.n


@pytest.mark.parametrize(("factor", "is_noted"), [(0.45, True), (0.55, False)])
def test_smaller_weights_get_a_note(factor, is_noted):
    table = evaluate(unlearn(trained(), PEER, Scaling(factor=factor)), INFLUENCE)
    assert ("smaller-weights" in kinds(table)) == is_noted
    assert ("45 % of their norm" in str(table)) == is_noted


def test_initial_weights_that_may_have_seen_the_forget_set_get_a_note():
    run = dfl.simulate("ring", DATA, trained().module(0), rounds=3)
    table = evaluate(unlearn(run, PEER, "retrain"), INFLUENCE)
    assert kinds(table) == ["shared-with-twin", "twin-limits"]


def test_a_byzantine_peer_is_no_route_that_the_twin_shares():
    faults = dfl.SignFlip(peers=(3,))
    run = dfl.simulate("ring", DATA, "logistic", rounds=3, faults=faults, seed=0)
    result = dfl.compare(run, PEER, ["retrain"], metrics=INFLUENCE)
    assert "attacked-twin" in kinds(result)
    assert "shared-with-twin" not in kinds(result)
    assert "Conditional (peers that lied follow the protocol)" in " ".join(result.notes)


def test_a_rounding_bound_does_not_hide_a_refutation():
    assert evaluate(unlearn(trained(), PEER, Idle()), INFLUENCE).refutations
    result = dfl.compare(trained(), PEER, [Idle()], metrics=INFLUENCE)
    assert "refuted for idle" in result.headline


def test_a_run_is_referred_to_a_request_with_a_round():
    later = unlearn(trained(), PEER, TUNING).as_run().train(2)
    with pytest.raises(dfl.errors.UnsupportedRequestError, match="round="):
        evaluate(later, INFLUENCE, request=PEER)


@pytest.mark.long
def test_the_headline_and_the_default_picture_use_a_measured_influence():
    protocols = [Scaling(factor=0.002), "retrain"]
    result = dfl.compare(trained(), PEER, protocols, metrics=INFLUENCE)
    finding = "the remaining influence is 0 % with retrain, and 0.2 % with scaling."
    assert result.headline.endswith(finding)
    assert set(dfl.plot(result, "unlearning").frame()["metric"]) == {INFLUENCE}
    assert "influence" not in dfl.compare(trained(), PEER, protocols).headline


@pytest.mark.long
def test_comparisons_and_stored_studies_have_the_notes(tmp_path):
    protocol, expected = Scaling(factor=0.3), {"smaller-weights", "twin-limits"}
    result = dfl.compare(trained(), PEER, [protocol], metrics=INFLUENCE)
    assert expected <= set(kinds(result))
    assert "shrinks the weights" in dfl.plot(result, "influence-course").caption
    study = dfl.benchmark(
        "ring",
        DATA,
        request=PEER,
        protocols=[protocol, Scaling(amplified=0.5)],
        config=trained().config,
        metrics=INFLUENCE,
        seeds=[0],
        folder=tmp_path / "study",
        jobs=1,
    )
    assert {*expected, FLOOR} <= set(kinds(study))
