"""Transient faults delay protocols, departed owners are forgotten, and costs follow."""

from dataclasses import dataclass, replace
from functools import cache

import networkx as nx
import numpy as np
import pytest
import torch
from matplotlib.text import Text
from sequences.settings import FOUR_FAULTS

import dfl_unlearn as dfl
from dfl_unlearn import FaultPlan, ForgetRequest, MessageLoss, ScheduledChurn, unlearn
from dfl_unlearn.engine.failures.faults_per_shard import TrainingFaults
from dfl_unlearn.errors import RefusedError, UnknownPeerError, UnsupportedRequestError
from dfl_unlearn.unlearning.compatibility import incompatibility_reasons
from dfl_unlearn.unlearning.contracts import protocols, unlearners

NAMES = ["eve", "dan", "cat", "bob", "ann"]
GRAPH = nx.relabel_nodes(nx.house_graph(), dict(enumerate(NAMES)))
SIZES, OWNER = (14, 9, 20, 11, 16), 2
PEER, SOME = ForgetRequest.whole_peer(OWNER), ForgetRequest.samples(OWNER, [1, 4, 7])
LEFT = ScheduledChurn(events=((9, OWNER, "leave"),))
TOKEN = dfl.RrDu(hops=40)
EXACT = {
    "retrain": ("logistic", "retrain"),
    "short": ("logistic", "short-retrain"),
    "convex": ("logistic", "fast-retrain"),
    "summed": ("mlp", dfl.FastRetrain(solver="summed")),
    "token": ("mlp", dfl.FastRetrain(hops=30)),
}
REWIND = dfl.AtPeer(method="original", reentry="rewind_network")
CERTIFIED = {"newton": ("logistic", "newton-fisher"), "rr-du": ("mlp", TOKEN)}


def dataset(negated=()):
    """Return the peers' data, in which these samples of the owner are others."""
    draws = np.random.default_rng(0)
    parts = [(draws.uniform(-0.5, 0.5, (n, 4)), np.arange(n) % 3) for n in (*SIZES, 12)]
    parts[OWNER][0][list(negated)] *= -1
    return dfl.PeerData.from_tensors(parts[:-1], test=parts[-1], norm_bound=1.0)


def config_of(models, patience=200, **options):
    faults = FaultPlan(models=models, patience=patience)
    local = dfl.LocalSteps(batch_size=4, learning_rate=0.3)
    return dfl.SimulationConfig.plain(
        **{"rounds": 12} | options, local=local, faults=faults
    )


@cache
def trained(models, model="logistic", negated=(), **options):
    sizes = {"hidden": (5,)} if model == "mlp" else {}
    built = dfl.zoo.build(model, input_shape=(4,), num_classes=3, **sizes)
    return dfl.simulate(GRAPH, dataset(negated), built, config_of(models, **options))


def assert_respects_the_network(outcome, *, replays=False):
    """Check each message's ends; repeated training has the faults of its own rounds."""
    draws, messages = outcome.run.faults(), list(outcome.messages)
    start = outcome.progress.end - outcome.cost.rounds
    assert messages
    for one in messages:
        shift = start if replays and one.kind == "training" else 0
        assert outcome.topology.graph.has_edge(one.source, one.target)
        assert draws.at(one.round - shift).up[one.source]
        assert one.arrived < 0 or draws.at(one.arrived - shift).up[one.target]


@pytest.mark.long
@pytest.mark.parametrize("fault", FOUR_FAULTS, ids=lambda fault: type(fault).__name__)
def test_twelve_protocols_run_and_the_others_name_one_of_them(fault):
    run = trained((fault,))
    reasons = incompatibility_reasons(run.config)
    reasons = {
        name: why for name, why in reasons.items() if unlearners.is_built_in(name)
    }
    accepted = [name for name, why in reasons.items() if not why]
    assert len(accepted) == 12
    for name in accepted:
        outcome = unlearn(run, PEER, {"rr-du": TOKEN, "at-peer": "r2d"}.get(name, name))
        assert outcome.status == "complete"
        assert_respects_the_network(
            outcome, replays=name in ("retrain", "short-retrain", "at-peer")
        )
    assert all(why.endswith("use retrain") for why in reasons.values() if why)


@pytest.mark.parametrize("name", [*EXACT, "rewind"])
def test_exact_results_under_four_faults_do_not_depend_on_the_forget_set(name):
    model, protocol = EXACT.get(name, ("mlp", REWIND))
    runs = [trained(FOUR_FAULTS, model, negated) for negated in ((), SOME.items[0])]
    assert not runs[0].state.params.equal(runs[1].state.params)
    one, other = (unlearn(run, SOME, protocol) for run in runs)
    assert one.certificate.status == "exact"
    assert "independent of the data" in [a.value for a in one.certificate.assumptions]
    assert one.state.params.equal(other.state.params)
    assert (
        one.as_run().train(5).state.params.equal(other.as_run().train(5).state.params)
    )
    assert_respects_the_network(one, replays=name in ("retrain", "short", "rewind"))


@dataclass(frozen=True)
class Averaging:
    noisy: bool = False

    def unlearn(self, run, request, rng):
        peers = dfl.ProtocolContext(self, run, request, rng)
        peers.gossip(2)
        mean = peers.sum(peers.models) / 5 + sum(peers.neighbours(1).values())
        if self.noisy:
            claim = peers.certify(epsilon=1, delta=1e-5, sensitivity=1, reference="0")
            mean = peers.release(mean, claim)
        peers.adopt(peers.broadcast(3, mean))
        return peers.outcome()


def test_a_protocol_of_a_user_is_only_delayed_unless_it_adds_noise(monkeypatch):
    protocols.names()
    monkeypatch.setitem(protocols._entries, "averaging", Averaging)
    monkeypatch.setattr(protocols, "_names", {})
    run = trained(FOUR_FAULTS)
    reliable = unlearn(replace(run, config=config_of(())), SOME, Averaging())
    delayed = unlearn(run, SOME, Averaging())
    assert delayed.state.params.equal(reliable.state.params)
    assert delayed.cost.simulated_seconds > 1.5 * reliable.cost.simulated_seconds
    arrived = {(m.source, m.seq) for m in delayed.messages if m.arrived >= 0}
    assert len(arrived) == len(reliable.messages) + 4  # with the announcement
    with pytest.raises(UnsupportedRequestError, match="ε has no proof"):
        unlearn(run, SOME, Averaging(noisy=True))


@pytest.mark.parametrize("private", [False, True])
def test_a_peer_that_the_log_shows_offline_does_not_train(private):
    options = {"trainer": dfl.DpGossip(noise_multiplier=1.0)} if private else {}
    faults = FaultPlan(models=(dfl.MarkovChurn(p_leave=0.4, p_return=0.4),))
    config = dfl.SimulationConfig.plain(rounds=7, faults=faults, **options)
    run = dfl.simulate(GRAPH, dataset(), "logistic", config)
    outcome = unlearn(run, SOME, dfl.FineTune(rounds=1))
    up = run.faults().at(outcome.progress.end - 1).up
    assert 0 < up.sum() < 5
    assert (outcome.state.params != run.state.params).any(1).tolist() == up.tolist()
    assert outcome.cost.computing_peers == up.sum()


NEW_DRAWS = {
    "private": ({"trainer": dfl.DpGossip(noise_multiplier=1.0, rate=1.0)}, "retrain"),
    "uncoupled": (
        {"local": dfl.LocalSteps(batch_size=None)},
        dfl.Retrain(coupled=False, seed_offset=3),
    ),
}


def under_churn(options, folder=None):
    faults = FaultPlan(models=(dfl.MarkovChurn(p_leave=0.4, p_return=0.4),))
    config = dfl.SimulationConfig.plain(rounds=7, faults=faults, **options)
    data = dfl.PeerData.load("gaussian-classes", 5, "dirichlet", alpha=1.0)
    return dfl.simulate(GRAPH, data, "logistic", config, folder=folder)


@pytest.mark.parametrize("name", NEW_DRAWS)
def test_retraining_with_new_random_numbers_meets_the_logged_faults(name, monkeypatch):
    options, protocol = NEW_DRAWS[name]
    run, met, cut = under_churn(options), [], TrainingFaults.cut

    def watched(self, t, shards):
        met.append(self.draws.at(t).up.nonzero()[0].tolist())
        return cut(self, t, shards)

    monkeypatch.setattr(TrainingFaults, "cut", watched)
    outcome = unlearn(run, PEER, protocol)
    start = outcome.progress.end - 7
    sent = [m for m in outcome.messages if m.kind == "training"]
    logged = [
        sorted({m.source for m in sent if m.round == start + t}) for t in range(7)
    ]
    assert met == logged
    assert len({*map(tuple, logged)}) > 3
    sizes = [run.data.sizes[i] for online in logged for i in online if i != OWNER]
    assert outcome.cost.sample_gradients == sum(sizes)


def test_a_crash_is_no_transient_fault():
    run = trained((ScheduledChurn(events=((14, 3, "crash"),)),))
    with pytest.raises(UnsupportedRequestError, match="leaves or crashes"):
        unlearn(run, PEER, "fine-tune")


@pytest.mark.parametrize("down", [OWNER, 3])
@pytest.mark.parametrize(
    "name", ["retrain", "newton-fisher", "fast-retrain", "negation"]
)
def test_waiting_ends_with_the_missing_peer_and_a_remedy_that_runs(name, down):
    run = trained((ScheduledChurn(events=((9, down, "down"),)),), patience=15)
    with pytest.raises(RefusedError, match=rf"peer {NAMES[down]}.*rr-du runs"):
        unlearn(run, SOME, name)
    assert unlearn(run, SOME, TOKEN).pending == (down,)


@pytest.mark.parametrize("request_", [PEER, SOME, ForgetRequest.class_(1)], ids=str)
@pytest.mark.parametrize("name", [*EXACT, *CERTIFIED])
def test_a_departed_owner_is_forgotten_without_its_samples(name, request_):
    model, protocol = (EXACT | CERTIFIED)[name]
    run = trained((LEFT, MessageLoss(p=0.1)), model)
    outcome = unlearn(run, request_, protocol, reference=True)
    assert outcome.certificate.status == ("exact" if name in EXACT else "certified")
    assert (outcome.status, outcome.departed) == ("complete", (OWNER,))
    assert "covers the 4 remaining peers" in str(outcome)
    assert "covers the 4 remaining peers" in " ".join(outcome.certificate.notes)
    assert not [m for m in outcome.messages if OWNER in (m.source, m.target)]
    assert OWNER not in dfl.evaluate(outcome, "test-accuracy").frame["peer"].tolist()
    swapped = replace(run, data=dataset(range(SIZES[OWNER])))
    other = unlearn(swapped, request_, protocol, reference=True)
    assert other.reference.state.params.equal(outcome.reference.state.params)
    if name == "newton":  # the data enter the key of its noise
        assert other.info["correction_norm"] == outcome.info["correction_norm"]
    else:
        tolerance = 0 if name in EXACT else 0.05
        assert (other.state.params - outcome.state.params).abs().max() <= tolerance


def test_forgetting_a_departed_owner_leaves_out_every_departed_peer():
    run = trained((LEFT, ScheduledChurn(events=((10, 4, "leave"),))))
    outcome = unlearn(run, PEER, "retrain")
    assert (outcome.departed, outcome.certificate.status) == ((OWNER, 4), "exact")
    assert outcome.certificate.reference.endswith("batches, among the remaining peers")


def test_the_reference_lacks_the_data_of_a_peer_that_left_unreached():
    run = trained((ScheduledChurn(events=((0, 4, "leave"),)),))
    claim = unlearn(run, SOME, "retrain").certificate
    assert claim.status == "exact"
    assert claim.reference.endswith("without the data of the peers that had left")


def test_a_receipt_does_not_cover_a_request_that_a_departed_peer_holds(tmp_path):
    data = dfl.PeerData.load("gaussian-classes", peers=5)
    run = dfl.simulate(GRAPH, data, "logistic", config_of((LEFT,)), folder=tmp_path)
    for request in ForgetRequest.samples(0, [2, 5]), PEER:
        run = dfl.commit_outcome(unlearn(run, request, "retrain"))
    assert "r0, 2 samples: pending, by retrain\n" in str(run.erase().receipt)


def test_retraining_lets_no_departed_owner_relay():
    outcome = unlearn(trained((LEFT,)), PEER, "retrain")
    config = config_of((ScheduledChurn(events=((0, OWNER, "leave"),)),))
    retained = dataset().without(outcome.request)
    expected = dfl.simulate(GRAPH, retained, "logistic", config)
    others = torch.arange(5) != OWNER
    assert outcome.state.params[others].equal(expected.state.params[others])


@pytest.mark.parametrize(
    "protocol",
    [dfl.NewtonFisher(assume_stationary=True), "fed-quit", "fine-tune"],
)
def test_what_needs_the_departed_owner_is_refused(protocol):
    with pytest.raises(UnsupportedRequestError, match="use retrain"):
        unlearn(trained((LEFT,)), SOME, protocol)


@pytest.mark.parametrize("protocol", ["retrain", "newton-fisher"])
def test_a_departed_owner_is_committed_erased_and_stays_uncovered(protocol, tmp_path):
    data, folder = dfl.PeerData.load("gaussian-classes", peers=5), tmp_path / "run"
    run = dfl.simulate(GRAPH, data, "logistic", config_of((LEFT,)), folder=folder)
    outcome = unlearn(run, PEER, protocol, folder=folder, reference=True)
    dfl.write_report(outcome, tmp_path / "report.html")
    dfl.commit_outcome(outcome).erase()
    run = dfl.load_run(folder)
    assert run.certificates[0].status in ("exact", "certified")
    with pytest.raises(UnknownPeerError, match="has left"):
        run.module("cat")
    later = unlearn(run.train(2), ForgetRequest.samples(0, [1, 2]), "fast-retrain")
    assert (later.certificate.status, later.departed) == ("exact", (OWNER,))


@pytest.mark.parametrize(
    "fault", [*FOUR_FAULTS, dfl.Straggler(share=0.3, slowdown=50, policy="wait")]
)
def test_retraining_takes_the_time_and_the_gradients_of_training(fault):
    run = trained((fault,))
    outcome = unlearn(run, SOME, "retrain")
    (rounds,) = outcome.messages.paced
    assert rounds.seconds == pytest.approx(run.history.simulated_seconds[-1])
    assert 0 < outcome.cost.simulated_seconds - rounds.seconds < 0.4
    batches = np.array(SIZES) / np.ceil(np.array(SIZES) / 4)
    gradients = sum(batches @ run.faults().at(t).works for t in range(12))
    assert outcome.cost.sample_gradients == round(gradients)


@pytest.mark.parametrize("protocol", [TOKEN, "fast-retrain"])
def test_time_grows_with_the_loss_rate(protocol):
    runs = (trained((MessageLoss(p=p),)) for p in (0, 0.2, 0.5))
    none, some, half = (unlearn(run, SOME, protocol) for run in runs)
    assert none.messages.waited_rounds == 0
    times = [outcome.cost.simulated_seconds for outcome in (none, some, half)]
    assert 1.2 * times[0] < 1.1 * times[1] < times[2]


def test_padding_has_only_headers():
    outcome = unlearn(trained((MessageLoss(p=0.1),)), SOME, "newton-fisher")
    assert {m.nbytes for m in outcome.messages if m.kind == "padding"} == {96}


@pytest.mark.parametrize("name", ["newton-fisher", "retrain"])
def test_broadcasts_follow_the_arcs(name):
    faults = FaultPlan(models=(MessageLoss(p=0.1),), weight_policy="push_sum")
    config = dfl.SimulationConfig.plain(rounds=5, trainer=dfl.PushSum(), faults=faults)
    graph = nx.cycle_graph(5, create_using=nx.DiGraph)
    run = dfl.simulate(graph, dataset(), "logistic", config)
    assert_respects_the_network(unlearn(run, SOME, name))


@pytest.mark.long
def test_with_a_schedule_own_messages_give_a_lower_bound_that_is_never_best():
    schedule = dfl.RandomMatching()
    configs = [dfl.SimulationConfig.plain(rounds=n, schedule=schedule) for n in (4, 6)]
    tried = ["newton-fisher", dfl.FineTune(rounds=300), dfl.FineTune(rounds=400)]
    result = dfl.benchmark(
        GRAPH, dataset(), request=SOME, protocols=tried, config=configs
    )
    rows = result.to_frame().query("world == 'after' and `training-rounds` == 4")
    time = "cost-simulated-seconds"
    assert rows["time-is-lower-bound"].tolist() == [True, False, False]
    assert rows[time].is_monotonic_increasing
    assert [time in best for best in rows["best"]] == [False, True, False]
    run = dfl.simulate(GRAPH, dataset(), "logistic", configs[0])
    compared = dfl.compare(run, SOME, ["newton-fisher", "retrain"])
    assert "≥ " in str(result)
    assert "≥ " in str(compared)
    assert "lower bound" in str(compared["newton-fisher"])
    assert "lower bound" not in str(compared["retrain"])
    for figure in (
        result.plot(name="lines", axis="training-rounds", metric=time),
        result.plot(metrics=[time]),
        compared.plot(metrics=[time]),
    ):
        assert any("lower bound" in text.get_text() for text in figure.findobj(Text))


@pytest.mark.parametrize("p", [0, 0.1])
def test_a_note_says_whether_the_cost_includes_padding(p):
    outcome = unlearn(trained((MessageLoss(p=p),)), SOME, "newton-fisher")
    assert ("padding" in str(outcome)) == ("note_padding" in outcome.info) == (p > 0)


@pytest.mark.parametrize(
    "fault",
    [
        MessageLoss(p=0),
        dfl.MarkovChurn(p_leave=0, p_return=0.5),
        dfl.Delay(probabilities=(1.0, 0.0)),
        dfl.Duplicate(p=0.3),
    ],
)
def test_harmless_faults_cost_no_padding_and_change_no_result(fault, monkeypatch):
    outcome = unlearn(trained((fault,)), SOME, "newton-fisher")
    reliable = unlearn(trained(()), SOME, "newton-fisher")
    assert outcome.cost.simulated_seconds < 1.1 * reliable.cost.simulated_seconds
    monkeypatch.setattr(FaultPlan, "is_harmless", False)
    padded = unlearn(trained((fault,)), SOME, "newton-fisher")
    assert padded.cost.simulated_seconds > 2 * outcome.cost.simulated_seconds
    assert padded.state.params.equal(outcome.state.params)
    assert padded.certificate == outcome.certificate
    assert padded.progress.end == outcome.progress.end


def test_the_note_on_costs_counts_that_retrain_waits_for_the_same_peer():
    away = ScheduledChurn(events=((11, 3, "down"), (150, 3, "up")))
    run = trained((away,))
    fast, full = (unlearn(run, SOME, x) for x in ("fast-retrain", "retrain"))
    assert full.cost.simulated_seconds > 2 * run.history.simulated_seconds[-1]
    ratio = fast.cost.simulated_seconds / full.cost.simulated_seconds
    assert any(f"{ratio:.2f} times the simulated time" in note for note in fast.notes)
    lossy = unlearn(trained((MessageLoss(p=0.1),)), SOME, "fast-retrain")
    assert any("times the simulated time" in note for note in lossy.notes)


def test_the_summary_gives_the_unit_of_absences():
    assert "left 3 peer-rounds" in str(trained((LEFT,)))


@pytest.mark.parametrize("stored", [False, True])
def test_further_training_does_not_score_a_departed_peer(stored, tmp_path):
    run = unlearn(trained((LEFT,)), PEER, "retrain").as_run()
    run = (run.save(tmp_path) if stored else run).train(60)
    others = [0, 1, 3, 4]
    assert run.members.tolist() == others
    test = run.data.test
    logits = run.model.predict_all(run.state.params, test.inputs)
    scores = (logits.argmax(2) == test.labels).double().mean(1)
    mean = float(scores[others].mean())
    assert abs(scores[OWNER] - mean) > 0.01
    assert run.history.accuracy[-1].mean() == pytest.approx(mean)
    spread = run.state.consensus_distance([OWNER])
    assert run.history.consensus[-1] == pytest.approx(spread)
    # Version 0.6.0 stored the departed peer's own score.
    run.history.accuracy[-1, OWNER] = 0
    assert f"{mean:.4f}, worst {scores[others].min():.4f} at" in str(run)
    assert "peer cat departed" in str(run)
    later = unlearn(run, ForgetRequest.samples(0, [1, 2]), "fast-retrain")
    assert later.recovery.peers == len(others)
