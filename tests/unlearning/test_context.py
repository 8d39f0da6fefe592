"""A ProtocolContext counts what a protocol does, or rejects it."""

import ast
import json
import math
from dataclasses import dataclass, field, replace
from pathlib import Path

import networkx as nx
import numpy as np
import pytest
import torch
from sequences.custom_protocols import (
    CUSTOM,
    AscendAndGossip,
    ClipAndTrain,
    JustTrain,
    register,
)
from sequences.settings import CLASSES, WIDTH, dataset, samples, trained
from torch import nn
from torch.nn.functional import cross_entropy

import dfl_unlearn as dfl
from dfl_unlearn import (
    FineTune,
    FlatModel,
    ForgetRequest,
    LocalSteps,
    NewtonFisher,
    ProtocolContext,
    ProtocolSupport,
    SimulationConfig,
    simulate,
    trainers,
    unlearn,
)
from dfl_unlearn.cli.commands.list_ import list_
from dfl_unlearn.engine.messages.transport import Guard
from dfl_unlearn.engine.personal_state import UNNOISED
from dfl_unlearn.errors import (
    InvalidArgumentError,
    InvalidTypeError,
    SensitivityUnprovenError,
    TopologyError,
    UnsupportedModelError,
    UnsupportedRequestError,
)
from dfl_unlearn.models.modules.explicit_generator_dropout import Dropout
from dfl_unlearn.unlearning.contracts import unlearners
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes
from tests.support.several_inputs import Masked, data_of

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

REQUEST, LATER = ForgetRequest.samples(1, [0, 1, 2]), ForgetRequest.samples(2, [0])
CERTIFIED = {"epsilon": 1.0, "delta": 1e-5, "sensitivity": 1.0, "reference": "0"}
SCRIPT = []


@dataclass(frozen=True)
class Scripted:
    """Calls ``SCRIPT[0](peers, run)``."""

    extra: object = field(default=None, repr=False)

    def unlearn(self, run, request, rng):
        peers = ProtocolContext(self, run, request)
        return SCRIPT[0](peers, run) or peers.outcome()


@pytest.fixture(autouse=True)
def registered(monkeypatch):
    register(monkeypatch, CUSTOM | {"scripted": Scripted})


@pytest.fixture(scope="module")
def run():
    return trained("mini-batches")


def scripted(run, script, request=REQUEST, **fields):
    SCRIPT[:] = [script]
    return unlearn(run, request, Scripted(**fields))


def context(run, request=REQUEST):
    return ProtocolContext(
        Scripted(), run, run.resolved(replace(request, request_id="r0"))
    )


def train(model="logistic", topology="ring", **settings):
    config = SimulationConfig.plain(**{"rounds": 3} | settings)
    return simulate(topology, dataset(samples(4)), model, config)


def with_layer(layer):
    layers = nn.Linear(WIDTH, 8), layer, nn.Linear(8, CLASSES)
    model = FlatModel.from_module(
        nn.Sequential(*layers), "cross-entropy", start="fresh"
    )
    return train(model)


@pytest.mark.matrix(every=3)
@pytest.mark.long
@pytest.mark.parametrize("name", [name for name in trainers if name != "least-squares"])
def test_training_alone_has_the_models_and_costs_of_fine_tune(name, monkeypatch):
    # Private noise is keyed by the protocol's name, and without a seed by its code too.
    monkeypatch.setattr(
        "dfl_unlearn.unlearning.attempt_identity._keyed_settings", lambda *_: ""
    )
    local = LocalSteps(lr_schedule="cosine")
    run = train(trainer=trainers.build(name), local=local, seed=0)
    own, built_in = (
        unlearn(run, REQUEST, kind(rounds=10)) for kind in (JustTrain, FineTune)
    )
    assert own.state.params.equal(built_in.state.params)
    assert replace(own.cost, wall_seconds=0) == replace(built_in.cost, wall_seconds=0)
    assert own.cost.payload_bytes > 0
    assert own.notes == built_in.notes


def test_training_bytes_are_those_of_the_trainer():
    run = train(trainer=dfl.ChocoSgd())
    assert (
        unlearn(run, REQUEST, JustTrain(rounds=3)).cost.payload_bytes
        == run.traffic().bytes[-1]
    )


def test_a_learning_rate_applies_to_its_rounds():
    run = train(local=LocalSteps(learning_rate=0.1))
    faster = run.replaced(
        config=replace(run.config, local=LocalSteps(learning_rate=0.4))
    )
    own = scripted(run, lambda peers, _: peers.train(2, 0.4))
    expected, _ = dfl.continue_training(faster, own.as_run().data, run.state, 2)
    torch.testing.assert_close(own.state.params, expected.params)


def test_ascent_and_gossip_are_counted_over_all_stages(run):
    outcome = unlearn(run, REQUEST, AscendAndGossip(cycles=3, rounds=2))
    plain = unlearn(run, REQUEST, FineTune(rounds=6)).cost
    assert outcome.cost.sample_gradients == plain.sample_gradients + 3 * 3
    assert (outcome.cost.rounds, outcome.cost.payload_bytes) == (6, plain.payload_bytes)
    assert outcome.cost.simulated_seconds > plain.simulated_seconds
    assert outcome.recovery.rounds.tolist() == list(range(7))
    assert outcome.as_run().events[-1].reads == {"models", "rounds", "samples"}


@pytest.mark.long
def test_a_context_protocol_runs_in_compare_and_benchmark(run):
    protocol, request = AscendAndGossip(), ForgetRequest.class_(1)
    (outcome,) = dfl.compare(run, request, [protocol]).outcomes[:1]
    assert outcome.cost.messages == 2 * 8
    table = dfl.benchmark(
        request=request, protocols=[protocol], rounds=2, seeds=[0]
    ).to_frame()
    assert table.set_index("method").loc["ascend-then-gossip", "runs"] == 1


def test_a_local_step_is_the_gradient_step_on_the_forget_set(run):
    outcome = unlearn(run, REQUEST, AscendAndGossip(cycles=1, rate=0.5, rounds=0))
    before, local = run.state.params, run.data.local(1)
    leaf = before[1].clone().requires_grad_()
    loss = run.model.sample_losses(leaf, (local.inputs[:3], local.labels[:3])).mean()
    expected = before.clone()
    expected[1] += 0.5 * torch.autograd.grad(loss, leaf)[0]
    torch.testing.assert_close(outcome.state.params, expected)
    assert run.state.slots
    assert not outcome.state.slots


def test_backward_passes_count_and_evaluation_does_not(run):
    peers = context(run)
    with peers.local(1) as local:
        ((x, y),) = local.batches("retain", batch_size=99)
        local.module(x)
    assert peers.outcome().cost.sample_gradients == 0
    assert peers.state is run.state
    with peers.local(1) as local:
        for _ in range(2):
            cross_entropy(local.module(x), y).backward()
    assert peers.outcome().cost.sample_gradients == 2 * 3


def test_gradients_through_single_layers_count_once_per_batch():
    peers = context(with_layer(nn.Tanh()))
    with peers.local(1) as local:
        for x, _ in local.batches("forget"):
            local.module[0](x).sum().backward()
    assert peers.outcome().cost.sample_gradients == 3


def test_running_statistics_go_in_and_out():
    run = with_layer(nn.BatchNorm1d(8))
    peers, by_hand = context(run), run.module(1).train()
    with peers.local(1) as local:
        ((x, _),) = local.batches("forget", batch_size=2)  # the last sample joins
        local.module(x), by_hand(x)
    assert peers.models[1].equal(run.model.from_state_dict(by_hand.state_dict()))
    assert not peers.models[1].equal(run.state.params[1])
    with context(run, LATER).local(2) as local:
        with pytest.raises(UnsupportedModelError, match=r"got 1 in the forget .*eval"):
            next(local.batches("forget"))
        local.module.eval()
        assert len(next(local.batches("forget"))[0]) == 1


@pytest.mark.parametrize("layer", [nn.Dropout(0.5), Dropout(0.5)])
def test_dropout_follows_the_seed_and_stops_in_evaluation(layer):
    run, x = with_layer(layer), torch.ones(16, WIDTH)

    def two_visits():
        peers, outputs = context(run), []
        for _ in range(2):
            with peers.local(1) as local:
                outputs.append(local.module(x))
                assert local.module.eval()(x).equal(run.module(1)(x))
        return outputs

    state = torch.get_rng_state()
    first = two_visits()
    assert torch.get_rng_state().equal(state)
    torch.rand(1)
    assert all(map(torch.equal, first, two_visits(), strict=True))
    assert not first[0].equal(first[1])


def test_gossip_neighbours_sums_and_broadcasts_are_logged(run):
    peers, models = context(run), run.state.params
    assert peers.sum(models).equal(models.sum(0))
    received = peers.neighbours(1)
    assert list(received) == [0, 2]
    assert received[2].equal(models[2])
    assert peers.broadcast(3, models[3]).equal(models[3].expand(4, -1))
    peers.gossip(2)
    weights = torch.from_numpy(run.topology.weights.toarray())
    torch.testing.assert_close(peers.models, weights @ weights @ models)
    log = peers.outcome().messages
    assert len(log) == 2 * 3 + 2 + 3 + 2 * 8
    assert log.nbytes == len(log) * (96 + models[0].nbytes)


def send_a_value(peers, run):
    value = torch.arange(7, dtype=torch.float64)
    received = peers.send(2, 3, value, "ramp")
    assert received.equal(value)
    assert received.data_ptr() != value.data_ptr()


@pytest.mark.parametrize(("topology", "messages"), [("ring", 1), ("server", 2)])
def test_a_value_for_one_neighbour_is_counted(topology, messages):
    outcome = scripted(train(topology=topology), send_a_value)
    assert outcome.cost.messages == messages
    assert outcome.cost.payload_bytes == messages * (96 + 7 * 8)
    assert outcome.cost.simulated_seconds > 0
    log = list(outcome.messages)
    assert (log[0].source, log[-1].target, log[0].kind) == (2, 3, "ramp")


def test_a_lost_value_is_sent_again():
    run = train(faults=dfl.FaultPlan(models=(dfl.MessageLoss(p=0.6),)))

    def send_eight(peers, *more):
        for _ in range(8):
            send_a_value(peers, *more)
            peers.compute(0)  # otherwise, they would be simultaneous

    outcome = scripted(run, send_eight)
    copies = [message for message in outcome.messages if message.kind == "ramp"]
    assert len(copies) > 8
    assert sum(message.arrived >= 0 for message in copies) == 8
    assert outcome.cost.messages == len(outcome.messages)


def test_a_value_needs_a_fixed_edge(run):
    with pytest.raises(TopologyError, match="0 -> 2 must be an edge"):
        context(run).send(0, 2, torch.ones(1))
    with pytest.raises(InvalidTypeError, match="value"):
        context(run).send(0, 1, 1.0)
    varying = train(schedule=dfl.OnePeerExponential(n=4))
    with pytest.raises(UnsupportedRequestError, match="send with a time-varying"):
        context(varying).send(0, 1, torch.ones(1))


def test_no_value_precedes_the_release_that_covers_all_messages(run):
    guard = Guard(request_id="r0", released=lambda: False)
    with pytest.raises(SensitivityUnprovenError, match="wait for the noised release"):
        context(run.replaced(guard=guard)).send(0, 1, torch.ones(1))


def test_the_run_is_not_changed_through_the_models(run):
    before = run.state.params.clone()
    context(run).models.zero_()
    assert run.state.params.equal(before)


@pytest.mark.parametrize("action", ["neighbours", "send", "sum", "broadcast", "gossip"])
def test_local_layers_are_never_sent(action):
    peers = context(train(with_layer(nn.Tanh()).model, local_layers=("2.bias",)))
    actions = {
        "send": lambda: peers.send(1, 2, peers.models[1]),
        "sum": lambda: peers.sum(peers.models),
        "broadcast": lambda: peers.broadcast(1, peers.models[1]),
    }
    with pytest.raises(UnsupportedRequestError, match=f"{action}.* with local_layers"):
        actions.get(action, lambda: getattr(peers, action)(1))()


def test_wrong_uses_are_rejected(run):
    peers = context(run)
    with peers.local(1), pytest.raises(UnsupportedRequestError, match="end the block"):
        peers.train(1)
    with pytest.raises(InvalidArgumentError, match=r"models: .*got \(4, 1\)"):
        peers.adopt(torch.zeros(4, 1))
    with pytest.raises(InvalidArgumentError, match=r"values: .*got the shape \(3,\)"):
        peers.sum(torch.zeros(3))
    linearized = train(dfl.linearized(nn.Linear(WIDTH, CLASSES)))
    with pytest.raises(UnsupportedModelError, match="got a LinearizedModel"):
        context(linearized).local(1).__enter__()


def test_a_release_is_charged_and_certified(run):
    outcome = unlearn(run, REQUEST, ClipAndTrain())
    assert (outcome.certificate.status, outcome.certificate.epsilon) == ("certified", 1)
    assert outcome.ledger.epsilon("peer:1", "public", 1e-5) == pytest.approx(
        1, rel=1e-3
    )
    assert {entry.state for entry in outcome.ledger.entries} == {"committed"}
    unproven = unlearn(run, REQUEST, ClipAndTrain(proof=""))
    assert unproven.certificate.status == "certified_conditional"


def test_what_would_bypass_the_noise_is_rejected(run):
    peers = context(run.replaced(ledger=run.ledger.fork()))
    certificate = peers.certify(**CERTIFIED)
    noised = peers.release(peers.models[0], certificate)
    with pytest.raises(SensitivityUnprovenError, match="got a second value"):
        peers.release(peers.models[1], certificate)
    with pytest.raises(SensitivityUnprovenError, match="got those from before it"):
        peers.outcome()
    peers.adopt(noised)
    with (
        peers.local(1) as local,
        pytest.raises(SensitivityUnprovenError, match="got 'forget'"),
    ):
        next(local.batches("forget"))
    assert peers.outcome().certificate == certificate


def with_row(models, row):
    return torch.cat([models[:1], row[None], models[2:]])


def after_a_release(run, step, request=REQUEST):
    def script(peers, run):
        value = peers.models[1].tanh() / 10
        step(peers, value, peers.release(value, peers.certify(**CERTIFIED)))

    return scripted(run, script, request)


BYPASSES = {
    "owner only": lambda p, value, noised: p.adopt(with_row(p.models, noised)),
    "others clipped": lambda p, value, noised: p.adopt(with_row(p.models / 3, noised)),
    "recovered": lambda p, value, noised: p.recover(with_row(p.models, noised), 2),
    "value before the noise": lambda p, value, noised: p.adopt(value),
    "mean model": lambda p, value, noised: p.adopt(p.models.mean(0)),
    "trained on": lambda p, value, noised: (p.train(1), p.adopt(p.models)),
    "noise that cancels": lambda p, value, noised: p.adopt(p.models + noised),
    "mixed in": lambda p, value, noised: (
        p.adopt(with_row(p.models, noised)),
        p.gossip(),
        p.adopt(p.models[1]),
    ),
}


@pytest.mark.parametrize("name", BYPASSES)
def test_models_that_bypass_the_release_get_no_certificate(run, name):
    with pytest.raises(SensitivityUnprovenError, match="must descend from the release"):
        after_a_release(run, BYPASSES[name])


@pytest.mark.parametrize(
    "step",
    [
        lambda p, value, noised: p.adopt(noised.clamp(-1, 1)),
        lambda p, value, noised: p.adopt(0 * noised),
        lambda p, value, noised: (p.recover(noised, 2), p.adopt(p.models.mean(0))),
        lambda p, value, noised: (p.adopt(with_row(p.models, noised)), p.adopt(noised)),
    ],
)
def test_post_processing_of_a_release_keeps_its_certificate(run, step):
    assert after_a_release(run, step).certificate.epsilon == 1


def test_a_peer_that_leaves_needs_no_noised_model(run):
    def step(peers, value, noised):
        peers.adopt(with_row(noised.expand(4, -1), peers.models[1]))

    relays = ForgetRequest.whole_peer(1)
    leaves = replace(relays, departure="leave")
    assert after_a_release(run, step, leaves).certificate.epsilon == 1
    with pytest.raises(SensitivityUnprovenError, match="at peers 1;"):
        after_a_release(run, step, relays)


@pytest.mark.parametrize("sensitivity", [1.0, 1e-12])
def test_all_models_can_be_released_but_not_one_layer_of_them(run, sensitivity):
    def script(peers, run):
        models = peers.models
        certificate = peers.certify(**CERTIFIED | {"sensitivity": sensitivity})
        models[:, first:] = peers.release(models[:, first:], certificate)
        peers.adopt(models)

    first = 0
    assert scripted(run, script).certificate.epsilon == 1
    first = -CLASSES
    with pytest.raises(SensitivityUnprovenError, match="must descend from the release"):
        scripted(run, script)


def test_a_certificate_needs_its_own_release(run):
    def stronger(peers, run):
        peers.adopt(peers.release(peers.models, peers.certify(**CERTIFIED)))
        return peers.outcome(certificate=peers.certify(**CERTIFIED | {"epsilon": 0.1}))

    for script in (
        lambda p, run: p.outcome(certificate=p.certify(**CERTIFIED)),
        lambda p, run: replace(p.outcome(), certificate=p.certify(**CERTIFIED)),
        stronger,
    ):
        with pytest.raises(SensitivityUnprovenError, match=r"certificate: .* release"):
            scripted(run, script)


@pytest.mark.parametrize(
    "read",
    [
        lambda of, model, rows: of.mean(model, rows),
        lambda of, model, rows: of.means(model.expand(2, -1), [rows[:0], rows]),
        lambda of, model, rows: of.clipped_sum(model, rows, 1.0),
        lambda of, model, rows: of.training_mean_(model, rows, torch.Generator()),
    ],
)
def test_gradients_read_only_what_local_batches_may(certified, read, monkeypatch):
    run = certified.replaced(ledger=certified.ledger.fork())
    peers = context(run, LATER)
    gradients, model = peers.gradients(), peers.models[0]
    held, retained = map(np.flatnonzero, (run.data.keep, peers.retain.keep))
    with pytest.raises(InvalidArgumentError, match="an earlier request has forgotten"):
        read(gradients, model, np.arange(len(run.data.store)))
    assert read(gradients, model, held).any()
    peers.release(model, peers.certify(**CERTIFIED))
    assert read(gradients, model, retained).any()
    with pytest.raises(SensitivityUnprovenError, match="rows: must be in the retain"):
        read(gradients, model, held)

    def script(peers, run):
        read(peers.gradients(), model, retained)

    assert scripted(certified, script, LATER).reads == {"models", "samples"}
    supports = ProtocolSupport(reads={"models"})
    monkeypatch.setattr(Scripted, "supports", supports, raising=False)
    with pytest.raises(InvalidArgumentError, match="reads: must include 'samples'"):
        scripted(certified, script, LATER)


@pytest.fixture(scope="module")
def certified():
    protocol = NewtonFisher(residual_cap=1.0, state_policy="secret_state")
    return unlearn(trained("full batches"), REQUEST, protocol).as_run()


def test_recorded_reads_keep_an_earlier_guarantee(certified):
    def script(peers, run):
        assert run.topology.n == 4
        assert UNNOISED not in peers.state.slots
        peers.send(0, 1, peers.models[0])
        peers.train(run.config.rounds)

    assert UNNOISED in certified.state.slots
    after = scripted(certified, script, LATER).as_run()
    assert after.events[-1].reads == {"models", "rounds"}
    assert after.certificates[0].status == "certified"


@pytest.mark.parametrize(
    "read",
    [
        lambda peers, run: run.state,
        lambda peers, run: run.data,
        lambda peers, run: run.module(0),
        lambda peers, run: replace(run),
        lambda peers, run: vars(run),
        lambda peers, run: peers.run,
        lambda peers, run: peers.retain,
        lambda peers, run: peers.outcome().run.personal,
    ],
)
def test_a_read_beside_the_context_ends_an_earlier_guarantee(certified, read):
    def script(peers, run):
        read(peers, run)

    after = scripted(certified, script, LATER).as_run()
    assert after.events[-1].reads is None
    assert after.certificates[0].status == "heuristic"


def test_a_model_in_a_field_ends_an_earlier_guarantee(certified):
    outcome = scripted(certified, lambda peers, run: None, LATER, extra=torch.zeros(1))
    assert outcome.as_run().certificates[0].status == "heuristic"


def test_only_local_batches_end_the_guarantee_of_private_training():
    run = trained("private, contracting")
    rounds, batches = (
        unlearn(run, REQUEST, protocol).ledger.epsilon("*", "public", 1e-5)
        for protocol in (JustTrain(), AscendAndGossip())
    )
    assert rounds < batches == math.inf


def test_a_source_that_is_not_declared_is_rejected(run, monkeypatch):
    supports = ProtocolSupport(reads={"models", "rounds"})
    monkeypatch.setattr(AscendAndGossip, "supports", supports, raising=False)
    with pytest.raises(InvalidArgumentError, match="reads: must include 'samples'"):
        unlearn(run, REQUEST, AscendAndGossip())


def test_a_stored_outcome_keeps_what_was_read(tmp_path):
    run = train().save(tmp_path / "run")
    unlearn(run, REQUEST, JustTrain(), folder=run.folder)
    (stored,) = load_outcomes(run)
    assert dfl.commit_outcome(stored).events[-1].reads == {"models", "rounds"}


def test_rounds_without_messages_get_a_note(run):
    def by_hand(peers, run):
        return replace(peers.outcome(), cost=dfl.Cost(rounds=10))

    assert "10 rounds but no messages" in " ".join(scripted(run, by_hand).notes)
    assert "incomplete" not in " ".join(unlearn(run, REQUEST, JustTrain()).notes)


def test_no_built_in_protocol_builds_an_outcome_or_a_cost():
    paths = list((Path(dfl.__file__).parent / "unlearning" / "protocols").rglob("*.py"))
    calls = [
        (path.name, ast.unparse(node.func).rpartition(".")[2])
        for path in paths
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call)
    ]
    assert ("retrain.py", "ProtocolContext") in calls
    assert [call for call in calls if call[1] in ("Outcome", "Cost")] == []


def test_listing_the_protocols_shows_the_baselines_too(capsys):
    list_("protocols", as_json=True)
    listed = json.loads(capsys.readouterr().out)
    list_("mixing")  # resets the output format
    assert {entry["name"] for part in listed.values() for entry in part} == set(
        unlearners
    )


def test_a_trainer_is_told_which_members_it_lacks():
    class Partial:
        form, slots, mixed, start, before = "atc", (), ("params",), print, print

    with pytest.raises(InvalidTypeError, match=r"trainer: .*add check, after$"):
        SimulationConfig.plain(trainer=Partial())


def test_the_local_module_takes_batches_of_several_inputs():
    run = simulate("ring", data_of(), Masked(), rounds=1)
    with context(run).local(1) as local:
        ((x, _),) = local.batches("forget")
        expected = run.model.predict(run.state.params[1], x)
        torch.testing.assert_close(local.module(x), expected)


def test_a_name_in_place_of_a_position_is_told_its_position():
    run = train(topology=nx.path_graph([79, 205, 533, 600]))
    peers = context(run, ForgetRequest.whole_peer(533))
    with pytest.raises(InvalidArgumentError, match="name of the peer at position 1"):
        peers.neighbours(205)
