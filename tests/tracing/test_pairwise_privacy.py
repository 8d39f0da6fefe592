"""``pairwise_epsilon``: values, observers, fallbacks, limits and where it appears."""

import json
import math
from dataclasses import dataclass, fields, replace

import networkx as nx
import numpy as np
import pytest
from private_runs import ONE, TRAINER, private_outcome, private_run, unit_data
from typer.testing import CliRunner

from dfl_unlearn import (
    DpGossipBaseline,
    DSgd,
    FaultPlan,
    ForgetRequest,
    LocalSteps,
    PeerData,
    ResultsView,
    SignFlip,
    SimulationConfig,
    Topology,
    TrainedRun,
    evaluate,
    pairwise_epsilon,
    plot,
    simulate,
    unlearn,
)
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn._core.stats import round_up
from dfl_unlearn.accounting.gaussian import gaussian_epsilon
from dfl_unlearn.cli import app
from dfl_unlearn.engine.failures.fault_models import MessageLoss
from dfl_unlearn.errors import (
    InvalidArgumentError,
    InvalidForgetSetError,
    InvalidPrivacyParameterError,
    InvalidTypeError,
    UnknownPeerError,
)
from dfl_unlearn.reporting.html.runs.pairwise_privacy import pairwise_privacy_section
from dfl_unlearn.simulation.training.privacy_spending import (
    spend_training_privacy_budget,
)
from dfl_unlearn.tracing.pairwise_privacy import PairwiseLoss


@pytest.fixture(scope="module")
def run():
    return private_outcome().run


def far(run, request=ONE):
    """The row of the peer opposite the owner on a ring of 8."""
    (row,) = pairwise_epsilon(run, request, observers=4).itertuples()
    return row


@pytest.mark.long
def test_a_trained_ring_has_the_known_values_and_its_fallback_too():
    ring = private_run(peers=16, l2=0.1, rounds=100)
    table = pairwise_epsilon(ring, ONE, observers=[1, 2, 4, 8, 12])
    assert list(table.columns) == ["observer", "hops", "mu", "epsilon", "bound"]
    assert table.hops.tolist() == [1, 2, 4, 8, 4]
    expected = [4.377, 2.136, 1.112, 0.488, 1.112]
    assert table.epsilon.tolist() == pytest.approx(expected, abs=5e-4)
    unbounded = replace(ring, data=replace(ring.data, norm_bound=None))
    table = pairwise_epsilon(unbounded, ONE, observers=[1, 2, 3, 4, 6, 8])
    expected = [4.377, 4.352, 4.326, 4.301, 4.249, 4.197]
    assert table.epsilon.tolist() == pytest.approx(expected, abs=5e-4)


def test_a_peer_with_fewer_samples_adds_more_noise():
    run = private_run("path", data=unit_data([4, 2, 8, 4]), rounds=3)
    table = pairwise_epsilon(run, ONE)
    assert table.observer.tolist() == [1, 2, 3]
    assert (100 * table.mu**2)[[0, 2]].tolist() == pytest.approx(
        [3, 0.017467], rel=1e-4
    )


def test_mu_grows_with_the_samples_and_epsilon_follows_delta(run):
    three = ForgetRequest.samples(0, [0, 1, 2])
    assert far(run, three).mu == pytest.approx(3 * far(run).mu, rel=1e-5)
    (row,) = pairwise_epsilon(run, ONE, 1e-9, 4).itertuples()
    assert row.epsilon == gaussian_epsilon(far(run).mu, 1e-9)


@pytest.mark.parametrize("topology", ["complete", "server"])
def test_without_distance_every_peer_has_the_local_epsilon(topology):
    table = pairwise_epsilon(private_run(topology, 4), ONE)
    assert table.mu.tolist() == pytest.approx([10**0.5 / 10] * 3)


def test_an_edge_of_weight_zero_is_still_heard(run):
    graph = nx.Graph(run.topology.graph)
    graph.add_edge(1, 4)
    network = Topology(graph=graph, weights=run.topology.weights)
    assert far(replace(run, topology=network)).mu > 1.5 * far(run).mu


def test_on_a_directed_ring_the_peer_that_sends_to_the_owner_learns_least():
    graph = nx.cycle_graph(5, create_using=nx.DiGraph)
    table = pairwise_epsilon(
        private_run(Topology.from_graph(graph, mixing="uniform"), 5), ONE
    )
    assert table.hops.tolist() == [1, 2, 3, 4]
    assert (np.diff(table.mu) < 0).all()


def test_observers_are_named_or_numbered_and_sets_collude(run):
    named = replace(run, topology=replace(run.topology, labels=tuple("abcdefgh")))
    table = pairwise_epsilon(named, ONE, observers=["d", np.int64(5), ("f", 3)])
    assert table.observer.tolist() == ["d", "f", ("d", "f")]
    assert table.mu[2] > 1.1 * max(table.mu[:2])
    assert pairwise_epsilon(run, ONE, observers={3, 5}).mu[0] == table.mu[2]
    assert pairwise_epsilon(run, ONE, observers=[]).empty


def test_an_owner_of_a_part_has_the_bound_of_all_messages(run):
    table = pairwise_epsilon(run, ForgetRequest.class_(1))
    assert table.mu.tolist() == pytest.approx([(10 * 8 * 2**2) ** 0.5 / 10] * 8)
    assert table.bound.str.startswith("all rounds: the observer owns").all()


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"observers": [0]}, InvalidArgumentError),
        ({"observers": {0, 4}}, InvalidArgumentError),
        ({"observers": [[]]}, InvalidArgumentError),
        ({"observers": [8]}, UnknownPeerError),
        ({"observers": 1.5}, InvalidTypeError),
        ({"observers": "bob"}, UnknownPeerError),
        ({"delta": 0}, InvalidPrivacyParameterError),
        ({"delta": math.nan}, InvalidPrivacyParameterError),
        ({"request": ForgetRequest.nothing()}, InvalidForgetSetError),
    ],
)
def test_wrong_arguments_are_rejected(run, arguments, error):
    with pytest.raises(error):
        pairwise_epsilon(run, **{"request": ONE, **arguments})


def without_peer_2():
    return unit_data([4] * 8).without(ForgetRequest.whole_peer(2))


RING = nx.cycle_graph(8)
FALLBACKS = {
    "rounds seen: models are sent before": (
        6,
        lambda: {"trainer": replace(TRAINER, form="cta")},
    ),
    "rounds seen: the learning rate": (7, lambda: {"local": LocalSteps(warmup=3)}),
    "rounds seen: the model has no": (7, lambda: {"model": "mlp"}),
    "rounds seen: a peer without samples": (7, lambda: {"data": without_peer_2()}),
    "rounds seen: the inputs have no": (
        7,
        lambda: {"data": unit_data([4] * 8, norm_bound=None)},
    ),
    "rounds seen: the network has faults": (
        7,
        lambda: {"faults": FaultPlan(models=(MessageLoss(p=0.1),))},
    ),
    "all rounds: the fault model sign-flip": (
        10,
        lambda: {"faults": FaultPlan(models=(SignFlip(peers=(2,)),))},
    ),
    "all rounds: the topology changes": (10, lambda: {"schedule": lambda t: RING}),
}


@pytest.mark.long
@pytest.mark.parametrize("said", FALLBACKS)
def test_a_run_outside_the_proof_falls_back_and_names_the_assumption(said):
    rounds, settings = FALLBACKS[said]
    row = far(private_run(**settings()))
    assert row.bound.startswith(said)
    assert row.mu == pytest.approx(rounds**0.5 / 10)


def test_sampled_batches_keep_the_epsilon_of_the_rdp_accountant():
    run = private_run(trainer=replace(TRAINER, rate=0.2))
    two = ForgetRequest.samples(0, [0, 1])
    table = pairwise_epsilon(run, two, observers=[1, 4])
    claimed = unlearn(run, two, "dp-gossip").certificate.epsilon
    assert table.epsilon[1] < table.epsilon[0] == pytest.approx(claimed)
    assert table.bound[1].startswith("rounds seen: batches are sampled")


def test_a_setting_that_the_proof_does_not_know_lowers_the_bound(run):
    @dataclass(frozen=True, kw_only=True)
    class Extended(SimulationConfig):
        shortcuts: int = 0

    old = {each.name: getattr(run.config, each.name) for each in fields(run.config)}
    unused, used = (replace(run, config=Extended(**old, shortcuts=k)) for k in (0, 1))
    assert far(unused).bound == "pairwise"
    assert far(used).bound == "all rounds: shortcuts is not covered by the proof"


def test_other_private_rounds_in_the_ledger_count_in_full(run):
    ledger = run.ledger.fork()
    spend_training_privacy_budget(ledger, run.config.private, 15)
    assert far(replace(run, ledger=ledger)).mu == pytest.approx(25**0.5 / 10)


def test_further_training_counts_and_a_join_lowers_the_bound(run):
    assert far(private_run(rounds=4).train(6)) == far(run)
    assert far(run.train(5)).mu > far(run).mu
    assert far(run).bound == "pairwise"
    row = far(run.join(run.data.test, neighbors=[0, 4]).train(5))
    assert row.bound == "all rounds: a peer joined during training"
    assert row.mu == pytest.approx(15**0.5 / 10)


def test_augmented_images_and_an_empty_peer_lower_the_bound():
    images = PeerData.from_tensors(
        [(np.zeros((2, 1, 4, 4)), [0, 1])] * 8,
        (np.zeros((2, 1, 4, 4)), [0, 1]),
        norm_bound=1,
        num_classes=2,
    )
    flipped = private_run(data=images, model="logistic", local=LocalSteps(flip=True))
    assert far(flipped).bound == "rounds seen: images are augmented (flip=True)"
    empty = private_run(data=unit_data([4, 4, 0, 4, 4, 4, 4, 4]))
    assert far(empty).bound == "rounds seen: a peer without samples adds no noise"


def test_expanding_steps_are_named_with_a_remedy_that_works():
    said = far(private_run(rate=8.0)).bound
    assert said.startswith("pairwise: steps may expand by 3; train with a learning")
    assert far(private_run(rate=float(said.split()[-1]))).bound == "pairwise"


def test_no_epsilon_is_given_where_none_is_proven(run):
    leaked = Assumption(name="scaling", value=1, source="set", state="violated")
    imported = TrainedRun.from_states(
        run.topology, run.data, run.model, run.state.params, run.config
    )
    later = ForgetRequest.samples(0, [1])
    for other, request, said in (
        (private_run(trainer=DSgd()), ONE, "no ε holds against peers who kept old"),
        (run, ForgetRequest.whole_peer(0), "not all of peer 0"),
        (private_outcome().as_run(), later, "request r0 may have sent"),
        (private_outcome().as_run().train(2), later, "request r0 may have sent"),
        (imported, ONE, "imported"),
        (imported.train(2), ONE, "imported"),
        (replace(run, data=replace(run.data, condition=leaked)), ONE, "'scaling'"),
    ):
        row = far(other, request)
        assert row.epsilon == row.mu == math.inf
        assert row.bound.startswith("none: ")
        assert said in row.bound


def test_unverified_assumptions_are_named(run):
    assumed = Assumption(name="scaling", value=1, source="assumed")
    other = replace(run, data=replace(run.data, condition=assumed))
    assert far(other, replace(ONE, adaptive=True)).bound == (
        "pairwise; conditional on: a request that was fixed in advance, scaling"
    )


def test_beyond_the_size_limit_the_bound_is_looser_and_says_so():
    loss = PairwiseLoss.of(private_run(rounds=300), ONE)
    full, short, steady, none = (
        loss.rows(4, work=work)[0] for work in (10**8, 10**6, 10**5, 10**4)
    )
    assert full.mu < short.mu <= steady.mu < 0.5 * none.mu
    assert none.mu == pytest.approx(297**0.5 / 10)
    assert full.bound == "pairwise"
    assert all("size limit" in row.bound for row in (short, steady, none))


def test_a_certificate_has_one_line_that_counts_langevin_rounds(run):
    line = private_outcome().certificate.exposure[-1]
    assert f"ε ≤ {round_up(far(run).epsilon, 3):g} at peer 4, 4 hops" in line
    assert f"ε ≤ {round_up(gaussian_epsilon(0.1**0.5, 1e-5), 3):g} next door" in line
    longer = unlearn(run, ONE, DpGossipBaseline(rounds=20)).certificate.exposure[-1]
    (row,) = PairwiseLoss.of(run, ONE, further=20).rows(4)
    assert row.epsilon > 1.2 * far(run).epsilon
    assert f"ε ≤ {round_up(row.epsilon, 3):g} at peer 4" in longer
    assert "before the request" not in line + longer


@pytest.mark.long
def test_after_other_protocols_the_line_covers_only_training(run):
    line = unlearn(run, ONE, "noisy-fine-tune").certificate.exposure[-1]
    assert "all it received before the request" in line
    plain = unlearn(private_run(trainer=DSgd()), ONE, "retrain")
    assert "next door" not in plain.certificate.to_text()


@pytest.mark.long
def test_metrics_figure_and_report_show_the_same_bounds(run):
    outcome, table = private_outcome(), pairwise_epsilon(run, ONE)
    rows = evaluate(outcome, ["pairwise-epsilon", "farthest-epsilon"]).rows
    values = {(row["metric"], row["peer"]): row["value"] for row in rows}
    for row in table.itertuples():
        assert values["pairwise-epsilon", row.observer] == round_up(row.epsilon, 4)
    assert values["farthest-epsilon", -1] == values["pairwise-epsilon", 4]
    assert plot(outcome, "pairwise-epsilon").frame().epsilon.equals(table.epsilon)
    section = str(pairwise_privacy_section(ResultsView.of(outcome)))
    chart = json.loads(section.split('-data">')[1].split("</script>")[0])
    (peers,) = (trace for trace in chart["data"] if trace.get("name") == "peers")
    assert peers["marker"]["color"][1:] == [round_up(e, 3) for e in table.epsilon]
    assert not pairwise_privacy_section(ResultsView.of(private_run(trainer=DSgd())))


@pytest.mark.long
def test_the_ledger_command_shows_the_bounds(tmp_path, run):
    def ledger(name, *options):
        result = CliRunner().invoke(app, ["ledger", str(tmp_path / name), *options])
        assert result.exit_code == 0, result.output
        return result.output

    data, config = PeerData.load("digits", peers=8), replace(run.config, rounds=4)
    stored = simulate("ring", data, "logistic", config, folder=tmp_path / "private")
    assert f"peer:4    4     {round_up(far(stored).epsilon, 4):g}" in ledger("private")
    options = ["--owner", "peer:1", "--observer", "{peer:4,peer:5}", "--delta", "1e-7"]
    (row,) = json.loads(ledger("private", "--pairwise", "--json", *options))
    expected = pairwise_epsilon(stored, ForgetRequest.samples(1, [0]), 1e-7, {4, 5})
    assert row["epsilon"] == expected.epsilon[0]
    assert list(json.loads(ledger("private", "--json"))) == ["run"]
    simulate("ring", data, "logistic", rounds=1, folder=tmp_path / "plain")
    assert "no ε holds against peers who kept old models" in ledger("plain")
    run.save(tmp_path / "own")
    assert "certified" in ledger("own")
