"""Flower's strategies over the engine's peers."""

from dataclasses import replace

import pytest
import torch
import torch.nn.functional as F
from flower.stepping_apps import DATA, MODEL, PEER, ROWS, SIZES, rows_of, settings
from flwr.serverapp import strategy as flwr

from dfl_unlearn import LocalSteps, errors, load_run, resume, simulate, unlearn
from dfl_unlearn.flower import peer_data, serve
from dfl_unlearn.unlearning.attempt_identity import identify_attempt
from dfl_unlearn.unlearning.protocols.newton.newton_fisher import NewtonFisher

pytestmark = pytest.mark.long

CONFIG = settings(local=LocalSteps(epochs=1, batch_size=8))


@pytest.mark.matrix(cover=())
@pytest.mark.parametrize("config", [replace(CONFIG, rounds=100), settings()])
def test_fedavg_is_the_engines_server_also_after_requests(config):
    theirs = serve(flwr.FedAvg(), DATA, MODEL, config)
    ours = simulate("server", DATA, MODEL, replace(config, peer_weighting="updates"))
    assert (theirs.state.params - ours.state.params).abs().max() < 1e-12
    for request, protocol in ((PEER, "retrain"), (ROWS, "fine-tune")):
        a, b = (unlearn(run, request, protocol).state.params for run in (theirs, ours))
        assert (a - b).abs().max() < 1e-12


@pytest.mark.parametrize(
    ("kind", "more"),
    [
        (torch.optim.SGD, {}),
        (torch.optim.SGD, {"momentum": 0.5}),
        (torch.optim.Adam, {}),
    ],
)
def test_fedprox_descends_on_the_objective_of_its_paper(kind, more):
    local = LocalSteps(steps=3, batch_size=None, optimizer=kind, **more)
    run = serve(flwr.FedProx(proximal_mu=2.0), DATA, MODEL, settings(local=local))
    shared = run.record.initial[0]
    for _ in range(run.config.rounds):
        rows = [shared.clone().requires_grad_() for _ in SIZES]
        for peer, row in enumerate(rows):
            optimizer, (x, y) = kind([row], lr=0.1, **more), rows_of(peer)
            for _ in range(3):
                optimizer.zero_grad()
                loss = F.cross_entropy(x @ row[:12].view(3, 4).T + row[12:], y)
                (loss + 0.05 * row @ row + (row - shared).square().sum()).backward()
                optimizer.step()
        shared = torch.tensor(SIZES).double() @ torch.stack(rows).detach() / sum(SIZES)
    # Adam divides the rounding of a gradient near 0 by its eps of 1e-8.
    assert (run.state.params - shared).abs().max() < (
        1e-7 if kind is torch.optim.Adam else 1e-12
    )


@pytest.mark.matrix(every=4)
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("FedAvg", {"fraction_train": 0.5}),
        ("FedAvgM", {"server_momentum": 0.5}),
        ("FedAdam", {}),
        ("FedYogi", {"eta": 0.1}),
        ("FedAdagrad", {}),
        ("FedMedian", {}),
        ("FedTrimmedAvg", {}),
        ("Krum", {"num_malicious_nodes": 1}),
        ("MultiKrum", {"num_malicious_nodes": 1, "num_nodes_to_select": 4}),
        ("Bulyan", {"num_malicious_nodes": 1}),
        ("QFedAvg", {"client_learning_rate": 0.1}),
    ],
)
def test_a_strategy_learns_and_retraining_is_by_a_fresh_one(name, options):
    data = peer_data([*map(rows_of, range(8))], rows_of(11), num_classes=3)
    strategy = getattr(flwr, name)(**options)
    config = replace(CONFIG, rounds=10, dtype="float32")
    run = serve(strategy, data, MODEL, config)
    assert run.history.accuracy[-1].mean() > 0.6  # of three classes
    never = serve(strategy, data.without(PEER.resolve(data)), MODEL, config)
    assert torch.equal(unlearn(run, PEER, "retrain").state.params, never.state.params)


def test_a_server_with_a_state_does_not_go_on_from_a_model():
    with pytest.raises(errors.UnsupportedRequestError, match="retrain"):
        unlearn(serve(flwr.FedAdam(), DATA, MODEL, CONFIG), ROWS, "fine-tune")


def test_a_stored_run_opens_and_never_trains_without_its_strategy(tmp_path):
    run = serve(flwr.FedAdam(), DATA, MODEL, CONFIG).save(tmp_path / "run")
    with pytest.raises(errors.MissingInputError, match="FedAdam from a folder"):
        resume(run.folder, rounds=9, data=DATA)
    read = load_run(run.folder, data=DATA)
    with pytest.raises(errors.MissingInputError, match="FedAdam from a folder"):
        unlearn(read, ROWS, "retrain")
    assert (
        serve(flwr.FedAdam(), read.data, read.model, read.config).digest == run.digest
    )


def test_what_would_be_ignored_or_fails_is_named(caplog):
    clipping = flwr.DifferentialPrivacyClientSideFixedClipping(
        flwr.FedAvg(), 1.0, 1.0, 4
    )
    for strategy, config, words in (
        (clipping, CONFIG, "clipping_norm.*would ignore"),
        (flwr.FedAvg(weighted_by_key="age"), CONFIG, "must complete round 1"),
        (flwr.FedProx(proximal_mu=1.0), settings(), "proximal-mu to AppSteps"),
        (flwr.FedAvg(), replace(CONFIG, common_init=False), "common_init"),
        (flwr.FedAvg, CONFIG, r"FedAdam\(\)"),
    ):
        with pytest.raises(errors.DflUnlearnError, match=words):
            serve(strategy, DATA, MODEL, config)
    serve(flwr.Bulyan(num_malicious_nodes=1), DATA, MODEL, CONFIG)
    assert caplog.text.count("Bulyan made no model") == 1


def test_strategies_that_differ_in_any_setting_have_noise_of_their_own():
    def key(**attributes):
        strategy = flwr.FedAvg()
        vars(strategy).update(attributes)
        run = serve(strategy, DATA, MODEL, settings())
        return identify_attempt(run, PEER.resolve(DATA), NewtonFisher()).key

    values = ([1, 2], [1, 3], {"a": 1}, torch.ones(40), torch.zeros(40), min, max)
    keys = [key(), key(weighted_by_key="train_loss"), *(key(own=v) for v in values)]
    assert len(set(keys)) == len(keys)
    assert key(own=object()) == key(own=object())


@pytest.mark.usefixtures("fresh_secrets")
@pytest.mark.parametrize("seed", [None, 0])
def test_the_noise_of_flowers_wrappers_is_secret_without_a_seed(seed):
    private = flwr.DifferentialPrivacyServerSideFixedClipping(
        flwr.FedAvg(), 1.0, 1.0, 4
    )
    config = replace(CONFIG, seed=seed)
    one, other = (serve(private, DATA, MODEL, config) for _ in range(2))
    assert one.state.params.equal(other.state.params) == (seed is not None)
