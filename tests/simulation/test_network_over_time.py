"""Peers join, training goes on and requests follow, in memory and in a run folder."""

import shutil
from dataclasses import replace

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import torch

from dfl_unlearn import (
    AtPeer,
    DpGossip,
    ExecutionConfig,
    ForgetRequest,
    LocalSteps,
    NewtonFisher,
    PeerData,
    Retrain,
    SimulationConfig,
    Topology,
    TrainedRun,
    commit_outcome,
    continue_training,
    errors,
    load_run,
    resume,
    simulate,
    unlearn,
)
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyBudget
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.joined_peers import first_peers
from dfl_unlearn.engine.config import trainers
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.simulator import retrain
from dfl_unlearn.topology.peer_arrival import with_peer
from dfl_unlearn.unlearning.storage.state_recovery import resume_and_replay_requests

DATA = PeerData.load("gaussian-classes", peers=4)
OTHER = PeerData.load("gaussian-classes", peers=40, seed=1)
# Scaled, since a peer may not join with copies of the forgotten samples of DATA.
X, Y = 0.99 * OTHER.local(0).inputs, OTHER.local(0).labels
CONFIG = SimulationConfig.plain(
    rounds=4, evaluate_every=2, local=LocalSteps(momentum=0.5)
)
PRIVATE = SimulationConfig.plain(rounds=4, evaluate_every=2, trainer=DpGossip())
GRADIENT_TRAINERS = [name for name in trainers.names() if name != "least-squares"]


def trained(config=CONFIG, **options):
    return simulate("ring", DATA, "logistic", config, **options)


def assert_same(found, expected):
    assert torch.equal(found.state.params, expected.state.params)
    assert found.state.round == expected.state.round
    assert found.topology.fingerprint() == expected.topology.fingerprint()
    assert found.ledger.head == expected.ledger.head
    assert found.event_marks() == expected.event_marks()
    for name in ("rounds", "loss", "accuracy", "consensus"):
        np.testing.assert_array_equal(
            getattr(found.history, name), getattr(expected.history, name)
        )


@pytest.mark.parametrize("name", GRADIENT_TRAINERS)
def test_training_in_two_parts_equals_training_at_once(name):
    config = SimulationConfig.plain(
        rounds=5, evaluate_every=2, trainer=trainers.build(name)
    )
    first = trained(config)
    before = first.state.params.clone(), first.ledger.head
    parts, whole = first.train(3), trained(replace(config, rounds=8))
    assert torch.equal(parts.state.params, whole.state.params)
    assert parts.history.rounds.tolist() == [2, 4, 6, 8]
    assert np.array_equal(parts.record.gradient_norms, whole.record.gradient_norms)
    assert parts.digest == whole.digest or config.private
    assert torch.equal(first.state.params, before[0])
    assert first.ledger.head == before[1]


@pytest.mark.parametrize("stored", [False, True])
def test_a_cosine_schedule_that_has_ended_keeps_its_last_rate(stored, tmp_path, caplog):
    local = LocalSteps(lr_schedule="cosine")
    run = trained(replace(CONFIG, local=local), folder=tmp_path if stored else None)
    longer = run.train(2)
    rates = run.record.step_sizes.tolist()
    assert longer.record.step_sizes.tolist() == [*rates, rates[-1], rates[-1]]
    assert "cosine schedule ended" in caplog.text
    assert torch.equal(retrain(longer, DATA).state.params, longer.state.params)


def test_a_new_peer_starts_from_its_neighbours_and_changes_no_other_model():
    run = trained()
    joined = run.join((X.numpy(), Y.tolist()), neighbors=[0, 2], name="eve")
    assert torch.equal(joined.state.params[:4], run.state.params)
    torch.testing.assert_close(joined.state.params[4], run.state.params[[0, 2]].mean(0))
    assert sorted(joined.topology.graph[joined.topology.member("eve")]) == [0, 2]
    assert torch.equal(joined.data.local(4).inputs, X)
    assert np.array_equal(joined.history.accuracy[:, :4], run.history.accuracy)
    assert (run.topology.n, run.data.n, run.joins) == (4, 4, ())
    assert joined.train(2).traffic().messages.tolist() == [8, 16, 24, 32, 44, 56]


@pytest.mark.matrix(every=3)
@pytest.mark.parametrize("name", GRADIENT_TRAINERS)
def test_retraining_repeats_the_joins(name):
    run = trained(SimulationConfig.plain(rounds=2, trainer=trainers.build(name)))
    run = run.join((X, Y), [0]).train(2).join(OTHER.local(1), [4, 1])
    run = run.join(OTHER.local(2), [5]).train(2)
    again = retrain(run, run.data)
    assert torch.equal(again.state.params, run.state.params)
    assert again.history.accuracy.shape == run.history.accuracy.shape


@pytest.mark.parametrize("departure", ["relay", "leave"])
def test_retraining_without_a_joined_peer_does_not_depend_on_its_data(departure):
    request = ForgetRequest.whole_peer(4, departure=departure)
    worlds = [trained().join(xy, [0, 2]).train(3) for xy in ((X, Y), (-X, Y.flip(0)))]
    assert not torch.equal(*(run.state.params[:4] for run in worlds))
    outcomes = [unlearn(run, request, "retrain") for run in worlds]
    assert outcomes[0].certificate.status == "exact"
    assert torch.equal(*(each.state.params for each in outcomes))
    assert torch.equal(*(each.as_run().train(2).state.params for each in outcomes))
    assert outcomes[0].cost.messages == 4 * 8 + 3 * (12 if departure == "relay" else 8)


def test_a_peer_that_connected_the_earlier_network_relays_in_retraining():
    run = simulate("path", DATA, "logistic", CONFIG).join((X, Y), [0, 2]).train(2)
    outcome = unlearn(run, ForgetRequest.whole_peer(1, departure="leave"), "retrain")
    early, late = outcome.reference.stages()
    assert (early.topology.left, late.topology.left) == ((), (1,))
    assert early.data.retained[1] == 0


def test_all_initial_peers_can_be_forgotten(tmp_path):
    run = trained(folder=tmp_path).join((X, Y), [0]).train(2)
    for peer in range(4):
        run = commit_outcome(unlearn(run, ForgetRequest.whole_peer(peer), "retrain"))
    assert load_run(tmp_path).data.retained.tolist() == [0, 0, 0, 0, len(Y)]


def test_ridge_head_is_solved_again_when_a_peer_joins(tmp_path):
    run = simulate("ring", DATA, "ridge-head", folder=tmp_path).join((X, Y), [1])
    together = simulate(run.topology, run.data, "ridge-head")
    assert torch.equal(load_run(tmp_path).state.params, together.state.params)
    assert np.array_equal(run.history.accuracy, together.history.accuracy)
    outcome = unlearn(
        run, ForgetRequest.whole_peer(4), "one-shot-newton", reference=True
    )
    assert torch.equal(outcome.state.params, outcome.reference.state.params)
    with pytest.raises(errors.UnsupportedRequestError, match="closed form"):
        run.train(1)
    private = SimulationConfig(trainer=DpGossip())
    with pytest.raises(errors.UnsupportedRequestError, match="closed form"):
        run.replaced(config=private).train(1)


def life(run, settle, protocol="one-shot-newton"):
    run = run.join((X, Y), neighbors=[0, 3]).train(4)
    request = ForgetRequest.whole_peer(2, departure="leave")
    run = settle(unlearn(run, request, protocol)).train(2)
    last = OTHER.local(1)
    return run.join(TensorBatch(0.99 * last.inputs, last.labels), neighbors=[4]).train(
        2
    )


def test_a_folder_and_memory_give_the_same_run(tmp_path):
    in_memory = life(trained(), lambda outcome: outcome.as_run())
    stored = life(trained(folder=tmp_path / "a"), commit_outcome)
    in_memory.save(tmp_path / "b")
    assert in_memory.history.rounds.tolist() == [2, 4, 6, 8, 10, 12]
    assert in_memory.event_marks() == [
        (4, "peer 4 joins"),
        (8, "unlearning at peer 2"),
        (10, "peer 5 joins"),
    ]
    longer = in_memory.train(2)
    for run in (stored, load_run(tmp_path / "a"), load_run(tmp_path / "b")):
        assert_same(run, in_memory)
        assert run.digest == in_memory.digest
        assert [(c.status, c.epsilon) for c in run.certificates] == [("certified", 1)]
    for name in "ab":
        assert resume(tmp_path / name, rounds=14).digest == longer.digest


@pytest.mark.slow
def test_a_lost_state_is_replayed_through_the_joins(tmp_path):
    run = life(trained(folder=tmp_path), commit_outcome)
    shutil.rmtree(tmp_path / "ckpt")
    (tmp_path / "state/final.safetensors").unlink()
    assert_same(resume_and_replay_requests(tmp_path), run)


class KilledError(BaseException):
    pass


@pytest.mark.slow
@pytest.mark.parametrize("config", [PRIVATE, CONFIG])
def test_a_kill_at_any_write_leaves_a_run_that_goes_on(config, tmp_path, monkeypatch):
    expected = trained(config).join((X, Y), [0, 3]).train(2)
    trained(config, folder=tmp_path / "start")
    write, left = RunFolder.write_bytes, [0]

    def counting(self, *args, **options):
        left[0] -= 1
        if left[0] == 0:
            raise KilledError
        return write(self, *args, **options)

    monkeypatch.setattr(RunFolder, "write_bytes", counting)
    for writes in range(1, 40):
        folder = shutil.copytree(tmp_path / "start", tmp_path / str(writes))
        left[0] = writes
        try:
            load_run(folder).join((X, Y), [0, 3]).train(2)
        except KilledError:
            run = resume(folder)
            run = run if run.joins else run.join((X, Y), [0, 3])
            assert_same(run.train(6 - run.state.round), expected)
        else:
            break
    assert 10 < writes < 39


def test_an_interrupted_step_is_resumed_even_without_its_checkpoints(tmp_path):
    run = trained(folder=tmp_path).join((X, Y), [0, 3])
    expected = run.replaced(folder=None).train(4)
    with pytest.raises(errors.ResourceError, match="resume"):
        run.train(4, execution=ExecutionConfig(max_wall_s=1e-9))
    with pytest.raises(errors.RefusedError, match="interrupted"):
        run.train(1)
    shutil.rmtree(tmp_path / "ckpt")
    assert_same(resume(tmp_path), expected)
    with pytest.raises(errors.RefusedError, match="later state"):
        run.join((X, Y), [1])


def test_the_folder_keeps_no_forgotten_sample_of_a_joined_peer(tmp_path):
    def erased(name, first):
        run = trained(folder=tmp_path / name / "run")
        run = run.join((torch.cat([first, X[1:]]), Y), [0]).train(2)
        run = commit_outcome(unlearn(run, ForgetRequest.samples(4, [0]), "retrain"))
        files = [file for file in run.folder.rglob("*") if file.is_file()]
        assert not any(first.numpy().tobytes() in file.read_bytes() for file in files)
        run.erase()
        assert load_run(run.folder).data.retained[4] == len(Y) - 1
        files = (file for file in run.folder.rglob("*") if file.is_file())
        return {
            file.relative_to(run.folder): file.read_bytes()
            for file in files
            if file.name != "lock"
        }

    assert erased("a", X[:1]) == erased("b", -X[:1])


def test_changed_samples_of_a_joined_peer_are_detected(tmp_path):
    trained(folder=tmp_path).join((X, Y), [0])
    changed = {"inputs": -X, "labels": Y}
    RunFolder(tmp_path).write_tensors("joins/peer-4-samples.safetensors", changed)
    with pytest.raises(errors.StoreCorruptError, match="peer 4 joined with"):
        load_run(tmp_path)


def test_private_rounds_of_all_stages_are_charged_before_they_run(tmp_path):
    run = trained(PRIVATE).join((X, Y), [0]).train(3)
    whole = trained(replace(PRIVATE, rounds=7))
    request = ForgetRequest.samples(1, [0])
    found, expected = (unlearn(x, request, "dp-gossip") for x in (run, whole))
    assert found.certificate.epsilon == pytest.approx(expected.certificate.epsilon)
    again = unlearn(run, request, Retrain(coupled=False, seed_offset=1))
    assert [entry.mechanism.steps for entry in again.ledger.entries] == [4, 3, 7]
    budget = PrivacyBudget(epsilon_max=expected.certificate.epsilon * 2)
    limited = trained(replace(PRIVATE, privacy_budget=budget), folder=tmp_path)
    with pytest.raises(errors.PrivacyBudgetExceededError):
        limited.train(10_000)
    assert load_run(tmp_path).ledger.head == limited.ledger.head


def test_a_guarantee_for_one_peer_does_not_survive_further_gossip():
    outcome = unlearn(trained(), ForgetRequest.whole_peer(1), NewtonFisher())
    single = replace(outcome.certificate, scope="release")
    after = replace(outcome, certificate=single).as_run()
    assert after.certificates == (single,)
    for later in (after.train(1), after.join((X, Y), [0])):
        (lowered,) = later.certificates
        assert (lowered.status, lowered.epsilon) == ("heuristic", None)
        assert "no later exchange of models: violated" in lowered.reasons
    assert outcome.as_run().train(1).certificates == (outcome.certificate,)


@pytest.mark.parametrize(
    "protocol",
    [
        "fed-recovery",
        AtPeer(method="original", reentry="rewind_network"),
    ],
)
def test_protocols_that_analyse_one_training_name_the_join(protocol):
    run = trained().join((X, Y), [0]).train(2)
    with pytest.raises(errors.DflUnlearnError, match="joined"):
        unlearn(run, ForgetRequest.whole_peer(1), protocol)


def test_attempts_after_different_sequences_of_events_share_no_noise():
    early, late = (
        trained().join((X, Y), [0]).train(2),
        trained().train(2).join((X, Y), [0]),
    )
    request = ForgetRequest.whole_peer(1)
    assert (
        len({unlearn(x, request, "one-shot-newton").attempt for x in (early, late)})
        == 2
    )


def test_a_joined_peer_does_not_hide_a_class_that_set_the_model_size():
    x, y = X[:4], torch.tensor([0, 1, 0, 2])
    data = PeerData.from_tensors([(x, y), (x[:3], y[:3])], test=(x[:2], y[:2]))
    run = simulate("path", data, "logistic", rounds=1).join((x, y), [0])
    claim = unlearn(run, ForgetRequest.samples(0, [3]), "retrain").certificate
    assert "number of classes: violated" in claim.reasons


@pytest.mark.parametrize("stored", [False, True])
def test_imported_models_train_on_and_stay_marked(stored, tmp_path):
    states = trained().state.params
    run = TrainedRun.from_states("ring", DATA, "logistic", states)
    expected, _ = continue_training(run, DATA, run.state, 2)
    run = (run.save(tmp_path) if stored else run).train(2)
    assert torch.equal(run.state.params, expected.params)
    run = run.join((X, Y), [0]).train(1)
    assert (load_run(tmp_path) if stored else run).imported
    claim = unlearn(run, ForgetRequest.whole_peer(1), "retrain").certificate
    assert any("trained elsewhere" in line for line in claim.exposure)


@pytest.mark.parametrize("model", ["logistic", "mlp", "ridge-head"])
def test_a_module_is_an_independent_copy_of_a_peers_model(model):
    run = simulate("ring", DATA, model, rounds=1)
    outcome = unlearn(run, ForgetRequest.whole_peer(3, departure="leave"), "retrain")
    for source in (run, outcome):
        row, module = source.state.params[1].clone(), source.module(1)
        torch.testing.assert_close(module(X.to(row.dtype)), run.model.predict(row, X))
        torch.nn.init.zeros_(next(module.parameters()))
        assert torch.equal(source.state.params[1], row)
    with pytest.raises(errors.UnknownPeerError, match="has left"):
        outcome.module(3)


def test_the_rows_of_a_table_are_preprocessed_like_the_others():
    rows = np.arange(24)
    table = pd.DataFrame({"pay": 1e3 * rows, "city": np.where(rows % 3, "a", "b")})
    table["ill"], table["site"] = np.where(rows % 2, "yes", "no"), rows // 12
    data = PeerData.from_table(table, "ill", peer="site", test=table, one_hot=["city"])
    run = simulate("path", data, "logistic", rounds=1)
    again = table[table["site"] == 1]
    joined = run.join((again[["city", "pay"]], again["ill"]), [0]).data
    torch.testing.assert_close(joined.local(2).inputs, data.local(1).inputs)
    assert torch.equal(joined.local(2).labels, data.local(1).labels)


def test_other_weights_and_a_server_keep_their_kind():
    ring = Topology.from_graph(nx.cycle_graph(5))
    lazy = replace(ring, weights=(ring.weights + np.eye(5)) / 2)
    weights = with_peer(lazy, [0, 2]).weights.toarray()
    np.testing.assert_allclose([weights.sum(0), weights.sum(1)], 1)
    assert (weights[0, 1], weights[1, 1]) == (lazy.weights[0, 1], lazy.weights[1, 1])
    served = simulate("server", DATA, "logistic", CONFIG).join((X, Y)).train(1)
    assert served.topology.server
    assert served.state.consensus_distance() < 1e-12


def test_data_that_a_peer_joined_is_not_mistaken_for_its_recipe(tmp_path):
    data = trained().join((X, Y), [0]).data
    assert first_peers(data, 4).recipe == DATA.recipe
    simulate("ring", data, "logistic", rounds=1, folder=tmp_path)
    with pytest.raises(errors.MissingInputError, match="data: must be given"):
        load_run(tmp_path)


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    return trained(folder=tmp_path_factory.mktemp("stored"))


FIVE = PeerData.load("gaussian-classes", peers=5)
DIRECTED = nx.cycle_graph(4, create_using=nx.DiGraph)
WRONG = {
    "neighbors": [
        lambda run: run.join((X, Y)),
        *(
            lambda run, n=n: run.join((X, Y), n)
            for n in ([], 0, "0", [4], [0, 0], [-1])
        ),
        lambda run: run.join((X, Y), [0.5]),
    ],
    "name": [lambda run, n=n: run.join((X, Y), [0], name=n) for n in ("0", "", 3)],
    "sample": [
        lambda run: run.join(X, [0]),
        lambda run: run.join((X[:, :2], Y), [0]),
        lambda run: run.join((X, Y + 9), [0]),
        lambda run: run.join((X * np.nan, Y), [0]),
        lambda run: run.join(TensorBatch(X, Y.float()), [0]),
    ],
    "rounds": [
        *(lambda run, n=n: run.train(n) for n in (-1, 2.5, "3", None, True)),
        lambda run: continue_training(run, DATA, run.state, -1),
        lambda run: resume(run.folder, rounds="9"),
    ],
    "undirected": [
        lambda _: simulate(DIRECTED, DATA, "logistic", rounds=1).join((X, Y), [0])
    ],
    "folder": [resume, lambda _: resume(None)],
    "options": [lambda run: resume(run.folder, seed=1)],
    "config": [
        lambda run: resume(run.folder, config={}),
        lambda run: TrainedRun.from_states("ring", DATA, "logistic", X, {}),
    ],
    "execution": [
        lambda run: resume(run.folder, execution="ray"),
        lambda run: run.train(1, execution="ray"),
    ],
    "model": [
        lambda run: resume(run.folder, model=3),
        lambda run: TrainedRun.from_states("ring", DATA, 3, X),
    ],
    "data": [
        lambda run: resume(run.folder, data=(X, Y)),
        lambda run: continue_training(run, FIVE, run.state, 1),
        lambda run: continue_training(run, (X, Y), run.state, 1),
        lambda run: TrainedRun.from_states("ring", (X, Y), run.model, X),
    ],
    "state": [
        lambda run: continue_training(run, DATA, run.state.params, 1),
        lambda run: continue_training(run, DATA, replace(run.state, params=X), 1),
        lambda run: TrainedRun.from_states("ring", FIVE, run.model, run.state.params),
        lambda run: TrainedRun.from_states("ring", DATA, run.model, run.state),
    ],
    "run": [lambda run: continue_training(run.folder, DATA, run.state, 1)],
    "topology": [lambda run: TrainedRun.from_states(3, DATA, run.model, X)],
}


@pytest.mark.parametrize(
    ("named", "call"), [(name, call) for name in WRONG for call in WRONG[name]]
)
def test_a_wrong_argument_is_named_and_changes_nothing(stored, named, call):
    before = {file: file.stat().st_mtime_ns for file in stored.folder.rglob("*.*")}
    with pytest.raises(errors.DflUnlearnError, match=named):
        call(stored)
    assert {f: f.stat().st_mtime_ns for f in stored.folder.rglob("*.*")} == before
