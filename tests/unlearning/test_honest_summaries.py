"""Summaries and notes claim no more than is known, and their advice can be followed."""

import math
import warnings
from contextlib import nullcontext
from dataclasses import dataclass, replace

import pandas as pd
import pytest
import torch

import dfl_unlearn as dfl
from dfl_unlearn.accounting.certificate import VACUOUS
from dfl_unlearn.engine.sample_privacy import SamplePrivacy
from dfl_unlearn.errors import DataError
from dfl_unlearn.experiment.config_files import read_experiment
from dfl_unlearn.language import peers_of
from dfl_unlearn.language.tiny import TinySpec, authors, untrained
from dfl_unlearn.reporting.results.default_attack import describe_chance
from dfl_unlearn.reporting.results.matching_retraining import Interval, Match

FEW = dfl.ForgetRequest.samples(3, [0, 5])


@pytest.fixture(scope="module")
def run():
    data = dfl.PeerData.load("digits", 8, "dirichlet", alpha=2.0)
    return dfl.simulate("ring", data, "logistic", rounds=10)


def words(result):
    return " ".join(str(result).split())


@dataclass(frozen=True)
class EachPeerAddsNoise:
    joint: float
    proof: str = "clipped"

    def unlearn(self, run, request, rng):
        peers = dfl.ProtocolContext(self, run, request)
        claim = peers.certify(
            epsilon=1,
            delta=1e-5,
            sensitivity=self.joint,
            reference="0",
            proof=self.proof,
        )
        part = dfl.GaussianRelease(sensitivity=0.1, noise_std=claim.noise_std)
        rows = enumerate(0.099 * row / row.norm() for row in peers.models)
        peers.adopt(
            torch.stack([peers.release(x, claim, part=part, round=k) for k, x in rows])
        )
        return peers.outcome()


@pytest.mark.parametrize(("joint", "epsilon"), [(0.1, 3.186), (math.sqrt(0.08), 1)])
def test_a_certificate_has_the_epsilon_of_its_ledger(run, joint, epsilon):
    with pytest.warns(UserWarning, match="compose") if epsilon > 1 else nullcontext():
        certificate = dfl.unlearn(run, FEW, EachPeerAddsNoise(joint)).certificate
    assert certificate.epsilon == pytest.approx(epsilon, abs=1e-3)
    assert certificate.sensitivity == pytest.approx(math.sqrt(0.08))


def test_a_conditional_certificate_has_the_epsilon_of_its_ledger_too(run):
    with pytest.warns(UserWarning, match="compose"):
        claim = dfl.unlearn(run, FEW, EachPeerAddsNoise(0.1, proof="")).certificate
    assert claim.status == "certified_conditional"
    assert claim.epsilon == pytest.approx(3.186, abs=1e-3)


def test_releases_that_compose_to_a_vacuous_epsilon_say_so(run):
    with pytest.warns(UserWarning, match="compose"):
        claim = dfl.unlearn(run, FEW, EachPeerAddsNoise(0.001)).certificate
    assert claim.epsilon > 1000
    assert VACUOUS in claim.notes


@pytest.mark.long
@pytest.mark.parametrize(("samples", "vacuous"), [(1, False), (50, True)])
def test_an_epsilon_that_bounds_nothing_is_called_vacuous(samples, vacuous, tmp_path):
    data = dfl.PeerData.load("gaussian-classes", peers=4)
    config = dfl.SimulationConfig.plain(rounds=10, trainer=dfl.DpGossip(epsilon=12))
    run = dfl.simulate("path", data, "logistic", config)
    request = dfl.ForgetRequest.samples(2, range(samples))
    compared = dfl.compare(run, request, ["dp-gossip"], metrics=["test-accuracy"])
    outcome = compared["dp-gossip"]
    assert outcome.certificate.epsilon > 10
    assert "may cost accuracy" not in str(outcome)  # no model changes
    studied = dfl.benchmark(
        "path",
        data,
        config=config,
        request=request,
        protocols=["dp-gossip"],
        seeds=[0],
        metrics=["test-accuracy"],
    )
    dfl.write_report(outcome, tmp_path / "report.html")
    report = (tmp_path / "report.html").read_text("utf-8")
    receipt = outcome.as_run().save(tmp_path / "run").erase().receipt
    issued = outcome.certificate.to_text()
    for shown in (outcome, issued, compared, studied, report, receipt):
        assert ("bounds nothing" in words(shown)) == vacuous
    claim = "vacuous" if vacuous else "certified"
    assert (str(outcome.guarantee), outcome.guarantee.holds) == (claim, not vacuous)
    assert repr(outcome.certificate).startswith(f"Certificate({claim}")
    by_peer = outcome.as_run().privacy_by_peer().to_frame().iloc[2]
    for row in (compared.to_frame().iloc[-1], studied.to_frame().iloc[-1], by_peer):
        assert (row["claim"], row["guarantee"]) == (claim, claim)
        assert row["epsilon"] == pytest.approx(outcome.certificate.epsilon)


def test_private_training_with_hardly_any_noise_says_that_it_bounds_nothing():
    assert str(SamplePrivacy(51.0, 1e-5)).endswith("which bounds nothing")
    assert str(SamplePrivacy(49.0, 1e-5)) == "ε = 49, δ = 1e-05"


@dataclass(frozen=True)
class OneOwnerRemembers:
    def unlearn(self, run, request, rng):
        peers = dfl.ProtocolContext(self, run, request)
        models = dfl.unlearn(run, request, "retrain").state.params.clone()
        models[2] = peers.models[2]
        peers.adopt(models)
        return peers.outcome()


def test_the_summary_shows_the_owner_that_remembers_most():
    data = dfl.PeerData.load("gaussian-classes", peers=5)
    run = dfl.simulate("ring", data, "logistic", dfl.SimulationConfig.plain(rounds=100))
    outcome = dfl.unlearn(run, dfl.ForgetRequest.class_(1), OneOwnerRemembers())
    inputs = data.store.inputs[data.store.labels == 1]
    remembered = (outcome.module(2)(inputs).argmax(1) == 1).double().mean()
    assert remembered > 0.5
    assert f"; at one of the owners {remembered:.4f}" in str(outcome)


@pytest.mark.long
def test_a_certified_row_is_not_judged_by_its_accuracy_alone():
    result = dfl.benchmark(
        data="gaussian-classes",
        peers=4,
        request=dfl.ForgetRequest.class_(1),
        protocols=["newton-fisher"],
        seeds=[0, 1],
        rounds=20,
    )
    (row,) = (row for row in result.blocks[0].rows if row.world == "after")
    assert row.claim == "certified"
    assert not row.match.exact


@dataclass(frozen=True)
class OnlyTheOwnerRemembers:
    def unlearn(self, run, request, rng):
        peers = dfl.ProtocolContext(self, run, request)
        models = dfl.unlearn(run, request, "retrain").state.params.clone()
        models[request.requester] = peers.models[request.requester]
        peers.adopt(models)
        return peers.outcome()


@dataclass(frozen=True)
class TwoOwnersRemember:
    def unlearn(self, run, request, rng):
        peers = dfl.ProtocolContext(self, run, request)
        models = dfl.unlearn(run, request, "retrain").state.params.clone()
        models[1] = models[1].lerp(peers.models[1], 0.9)
        models[4] = peers.models[4]
        peers.adopt(models)
        return peers.outcome()


def test_the_note_on_a_class_names_the_owner_that_remembers_most(run):
    result = dfl.compare(run, dfl.ForgetRequest.class_(3), [TwoOwnersRemember()])
    scores = result.to_frame(peers=True).query("world == 'after'").set_index("peer")
    remembered = scores["test-accuracy-gone"]
    assert remembered[4] > remembered[1] > 0.5
    assert "at one of the owners, peer 4, the forgotten-class" in words(result)


@pytest.mark.parametrize("reference", [False, True])
def test_a_backdoor_at_its_owner_is_noted(run, reference):
    trigger = dfl.Trigger(size=2)
    data, request = dfl.backdoored(
        run.data, peer=5, fraction=0.6, trigger=trigger, target=0
    )
    poisoned = dfl.simulate("ring", data, "logistic", rounds=100)
    protocols = [OnlyTheOwnerRemembers(), "retrain"]
    result = dfl.compare(poisoned, request, protocols, reference=reference)
    kept, exact = map(str, result.outcomes)
    assert words(result).count("at the owner, peer 5, the attack success") == 1
    assert "at the owner, peer 5" in kept
    assert "; at the owner 0." in kept
    assert "owner" not in exact
    assert "not judged" not in kept + exact


def test_two_samples_are_not_judged_and_a_method_keeps_its_name(run):
    result = dfl.compare(run, FEW, ["salun", "newton-fisher"], reference=False)
    local, certified = map(words, result.outcomes)
    assert "salun: Forgetting is not judged without reference=True" in words(result)
    assert "forgotten nothing" not in words(result)
    assert "not judged without reference=True" in local
    assert "protocol salun (chosen: gossip_rounds=" in local
    assert "at-peer.salun.mean_delta" in result.to_frame().index
    assert "not judged" not in certified
    seconds = result["newton-fisher"].cost.simulated_seconds
    assert f"{seconds:.2f} s of simulated time" in certified


def test_rounds_to_recover_are_shown_only_if_named(run):
    result = dfl.compare(run, FEW, ["fine-tune"])
    assert "rounds to recover" not in result.to_text()
    assert "rounds to recover" not in result.to_markdown()
    assert "rounds to recover" in result.to_markdown(metrics=["rounds-to-recover"])
    assert "rounds to recover" in words(
        replace(result, shown_metrics=("rounds-to-recover",)).to_text()
    )


def test_an_exact_result_is_judged_by_its_accuracy():
    match = Match(Interval(0.19, 0.01), Interval(-0.003, 0.002))
    exact = match._replace(exact=True)
    worse = exact._replace(accuracy=Interval(-0.05, 0.01))
    assert [each.verdict for each in (match, exact, worse)] == ["no", "yes", "no"]
    assert not describe_chance([(0.5, 0.57)])


def test_broken_answers_are_counted_and_no_training_text_is_held_out():
    pytest.importorskip("transformers")
    texts = tuple(replace(text, id=f"q{k}") for k, text in enumerate(authors(2)))
    model = untrained(texts, TinySpec(width=32, layers=1))
    local = dfl.LocalSteps(optimizer="adam", learning_rate=0.01)
    data = peers_of(model, [range(3), range(3, 8)])
    run = dfl.simulate(
        "complete", data, model, dfl.SimulationConfig.plain(rounds=30, local=local)
    )
    request = dfl.ForgetRequest.records(["q1"])
    for rate, worse in ((1e-6, 0), (0.5, 7)):
        text = str(
            dfl.unlearn(run, request, dfl.FineTune(rounds=2, learning_rate=rate))
        )
        assert f"clearly worse on {worse} of 7" in text
        assert "held out" not in text
        assert "request is large" not in text


def test_a_receipt_credits_only_a_later_retraining(run, tmp_path):
    run = dfl.simulate("ring", run.data, "logistic", rounds=3, folder=tmp_path / "run")
    for peer, protocol in enumerate(["fine-tune", "retrain", "fine-tune"]):
        run = dfl.commit_outcome(
            dfl.unlearn(run, dfl.ForgetRequest.samples(peer, [0, 2]), protocol)
        )
    receipt = str(run.erase().receipt)
    assert "r0, 2 samples: no certificate; covered by the retraining of r1" in receipt
    assert "r2, 2 samples: no certificate, so the models may still" in receipt


@pytest.mark.parametrize("kind", ["plain", "private", "faulty"])
def test_every_remedy_of_the_notes_runs(run, kind):
    trainer = dfl.DpGossip(epsilon=4) if kind == "private" else None
    faults = dfl.FaultPlan(models=(dfl.MessageLoss(p=0.1),) * (kind == "faulty"))
    config = dfl.converging(run.data, "logistic", rounds=6, trainer=trainer)
    run = dfl.simulate(
        "ring", run.data, "logistic", replace(config, faults=faults)
    ).train(2)
    remedies = [
        "retrain",
        "gradient-ascent",
        dfl.AtPeer.for_network("salun"),
        dfl.AtPeer.for_network("gradient-ascent", target_forget_accuracy=0.1),
        dfl.NewtonFisher(recovery_rounds=0),
    ]
    for protocol in remedies:
        with warnings.catch_warnings():  # as the protocol that got the note has warned
            warnings.filterwarnings("ignore", ".*without noise")
            assert dfl.unlearn(run, FEW, protocol, reference=True).status == "complete"


def test_private_settings_are_accepted_and_train_further_at_equal_epsilon(run):
    trainer = dfl.DpGossip(epsilon=4)
    configs = (
        dfl.SimulationConfig.plain(trainer=trainer),
        dfl.converging(run.data, "mlp", trainer=trainer),
    )
    plain, tuned = (dfl.simulate("ring", run.data, "mlp", each) for each in configs)
    assert plain.privacy.epsilon == tuned.privacy.epsilon
    assert tuned.history.accuracy[-1].mean() > plain.history.accuracy[-1].mean() + 0.05
    assert "still rising" in str(plain)
    training = {"trainer": {"use": "dp-gossip", "epsilon": 4}}
    assert read_experiment({"training": training}).training.local == configs[1].local


def test_a_table_reports_its_problems_together_and_counts_its_peers(tmp_path):
    rows = {
        "age": [None, *range(59)],
        "ward": [*"ab"] * 30,
        "sex": [*"ffmm"] * 15,
        "site": [*"xyz"] * 20,
        "ill": [0, 1] * 30,
    }
    pd.DataFrame(rows).to_csv(file := tmp_path / "rows.csv", index=False)
    with pytest.raises(DataError, match=r"'age' is empty.*'ward' must hold.*'sex'"):
        dfl.PeerData.from_table(file, "ill", peer="site")
    data = {"use": "table", "file": str(file), "label": "ill", "peer": "site"}
    data |= {"one_hot": True, "missing": "impute"}
    assert read_experiment({"data": data}).topology.fields["n"] == 3


def test_the_retrained_score_leaves_out_a_departed_owner(run):
    faults = dfl.FaultPlan(models=(dfl.ScheduledChurn(events=((5, 2, "leave"),)),))
    run = dfl.simulate("ring", run.data, "logistic", replace(run.config, faults=faults))
    outcome = dfl.unlearn(run, dfl.ForgetRequest.whole_peer(2), "retrain")
    score = dfl.evaluate(outcome, "test-accuracy", "after").rows[0]["value"]
    assert f"test accuracy {score:.4f}," in words(outcome)
    assert f"retrained {score:.4f} cost" in words(outcome)
