"""Linearized networks train, forget, are stored and become ordinary ones."""

from dataclasses import replace

import pytest
import torch
from torch import nn
from worlds import BOUND, REQUEST, trained

from dfl_unlearn import (
    ForgetRequest,
    NewtonFisher,
    PeerData,
    SimulationConfig,
    load_run,
    resume,
    simulate,
    unlearn,
)
from dfl_unlearn.errors import (
    InvalidArgumentError,
    MissingInputError,
    RefusedError,
    UnsupportedModelError,
)
from dfl_unlearn.models.linearize import linearized
from dfl_unlearn.models.zoo import logistic, mlp
from dfl_unlearn.unlearning.attempt_identity import identify_attempt
from dfl_unlearn.unlearning.train_from_linearized import train_ordinary

pytestmark = pytest.mark.long
SHORT = SimulationConfig.plain(rounds=3, evaluate_every=0)


@pytest.fixture(scope="module")
def data():
    return trained("usual").data


def small(**fields):
    return linearized(mlp((4,), 3, hidden=(3,)), l2=0.1, bound=1.5, **fields)


@pytest.mark.parametrize(
    ("saw", "status"),
    [
        (None, "certified"),
        ("other_data", "certified_conditional"),
        ("these_data", "heuristic"),
    ],
)
def test_a_folder_keeps_the_point_and_what_it_saw(saw, status, data, tmp_path):
    model = small(saw=saw, seed=5)
    run = simulate("ring", data, model, SHORT, folder=tmp_path)
    first, again = (
        unlearn(one, REQUEST, "newton-fisher")
        for one in (run, load_run(tmp_path, data=data))
    )
    assert first.certificate.status == status
    assert first.certificate == again.certificate
    assert torch.equal(first.state.params, again.state.params)
    whole = simulate("ring", data, model, replace(SHORT, rounds=5))
    assert resume(tmp_path, rounds=5, data=data).digest == whole.digest


def test_a_module_of_ones_own_is_linearized_at_the_stored_point(data, tmp_path):
    def module(width=3):
        return nn.Sequential(nn.Linear(4, width), nn.Tanh(), nn.Linear(width, 3))

    run = simulate("ring", data, linearized(module()), SHORT, folder=tmp_path)
    read = load_run(tmp_path, data=data, model=module())
    given = run.state.params, data.test.inputs
    assert torch.equal(read.model.predict_all(*given), run.model.predict_all(*given))
    with pytest.raises(MissingInputError, match="model: must be given"):
        load_run(tmp_path, data=data)
    with pytest.raises(InvalidArgumentError, match="27 parameters"):
        load_run(tmp_path, data=data, model=module(4))


def test_rows_need_no_public_bound_since_the_model_has_one(data):
    run = simulate(
        "ring", replace(data, norm_bound=None), small(), trained("usual").config
    )
    assert unlearn(run, REQUEST, "rr-du").certificate.status == "certified"


def test_a_regression_trains_by_default_and_is_certified(data):
    x = data.store.inputs
    peers = [(part, part[:, 0].abs()) for part in x.split(8)]
    numbers = PeerData.from_tensors(peers, test=peers[0])
    model = linearized(mlp((4,), 0, hidden=(8,)), l2=0.01, bound=2.0)
    run = simulate("ring", numbers, model, rounds=30)
    start = model.loss(torch.zeros(model.size), numbers.store)
    assert model.loss(run.state.mean(), numbers.store) < start / 2
    assert unlearn(run, REQUEST, "newton-fisher").certificate.status == "certified"


def test_both_kernels_take_the_same_steps(data):
    one, other = (
        simulate("ring", data, small(), replace(SHORT, kernel=name)).state.params
        for name in ("loop", "vmap")
    )
    torch.testing.assert_close(one, other)


def test_a_linear_model_has_the_certificate_that_it_had(data):
    plain = logistic((4,), 3, l2=0.1, zero_start=True)
    had, has = (
        unlearn(
            simulate("ring", data, model, SHORT), REQUEST, "newton-fisher"
        ).certificate
        for model in (plain, linearized(plain, l2=0.1))
    )
    rest = tuple(a for a in has.assumptions if a.name != "point of linearization")
    assert replace(has, assumptions=rest) == had


@pytest.mark.matrix(every=3)
@pytest.mark.parametrize("curvature", ["diag_fisher", "kfac"])
def test_other_curvatures_reach_the_cap(curvature):
    protocol = NewtonFisher(curvature=curvature, residual_cap=0.01, newton_steps_max=50)
    outcome = unlearn(trained("usual", hidden=True), REQUEST, protocol)
    assert outcome.certificate.status == "certified"


def test_ordinary_training_reads_the_release_and_the_retained_rows_alone():
    one, other = (
        unlearn(trained("usual", size=size, hidden=True), REQUEST, "newton-fisher")
        for size in (0.0, BOUND)
    )
    first = train_ordinary(one, SHORT)
    second = train_ordinary(replace(other, state=one.state), SHORT)
    assert not first.model.convex
    assert torch.equal(first.state.params, second.state.params)
    assert not torch.equal(first.model.start, train_ordinary(other, SHORT).model.start)
    assert first.ledger.entries == one.ledger.entries


def test_retraining_an_ordinary_network_from_that_start_is_not_exact(data, tmp_path):
    outcome = unlearn(trained("usual", hidden=True), REQUEST, "newton-fisher")
    run = train_ordinary(outcome, SHORT)
    run.save(tmp_path)
    for one in run, load_run(tmp_path, data=data):
        later = unlearn(one, ForgetRequest.samples(peer=0, indices=[1]), "retrain")
        assert later.certificate.status == "heuristic"
        assert later.request.request_id == "r1"
        assert torch.equal(one.model.start, run.model.start)


def test_ordinary_training_is_refused_where_it_would_lose_the_claim():
    run = trained("usual", hidden=True)
    with pytest.raises(RefusedError, match="scope 'release'"):
        train_ordinary(unlearn(run, REQUEST, NewtonFisher(scope="release")))
    outcome = unlearn(run, REQUEST, "newton-fisher")
    with pytest.raises(RefusedError, match="peer 2"):
        train_ordinary(replace(outcome, pending=(2,)))
    with pytest.raises(InvalidArgumentError, match="DpGossip"):
        train_ordinary(outcome, trained("private").config)
    with pytest.raises(UnsupportedModelError, match="logistic"):
        train_ordinary(unlearn(trained("usual"), REQUEST, "newton-fisher"))


def test_ordinary_training_starts_from_the_peers_that_stay():
    run, request = (
        trained("usual", hidden=True),
        ForgetRequest.whole_peer(3, departure="leave"),
    )
    outcome = unlearn(run, request, NewtonFisher(recovery_rounds=0))
    after = train_ordinary(outcome, SHORT)
    factor = run.model.factors(run.data.store.inputs[:24]).mean()
    expected = run.model.point + factor * outcome.state.params[0]
    torch.testing.assert_close(after.model.start, expected)
    assert after.topology.left == (3,)


def test_other_points_bounds_and_features_have_other_noise():
    run, network = trained("usual"), mlp((4,), 3)
    runs = [
        run.replaced(model=linearized(network, **fields))
        for fields in ({}, {"seed": 1}, {"bound": 1.0})
    ]
    runs += [
        run.replaced(data=replace(run.data, recipe={"features": {"pixels": pixels}}))
        for pixels in (28, 98)
    ]
    keys = {identify_attempt(one, REQUEST, NewtonFisher()).key for one in runs}
    assert len(keys) == len(runs)


def test_features_of_own_tensors_have_noise_by_their_map_and_not_by_the_rows():
    run = trained("usual")
    own = replace(run.data, recipe=None)
    public = torch.arange(24.0).reshape(6, 4) / 24

    def key(data, *extractor, **options):
        made = data.with_features(*extractor, cache=False, **options)
        return identify_attempt(run.replaced(data=made), REQUEST, NewtonFisher()).key

    keys = [
        key(own, "random", width=8, **options)
        for options in (
            {"centre": False},
            {"centre": False, "seed": 1},
            {"centre": False, "scale": 0.5},
            {"public": public},
            {"public": -public},
        )
    ]
    keys += [key(own, torch.nn.Linear(4, 8), centre=False) for _ in range(2)]
    assert len(set(keys)) == len(keys)
    other = replace(own, store=replace(own.store, inputs=own.store.inputs / 2))
    assert key(other, "random", width=8, centre=False) == keys[0]


@pytest.mark.long
def test_a_start_is_trained_until_it_fits_unless_steps_are_given():
    rows = PeerData.load("digits", peers=1).store
    public, network = (rows.inputs[:60], rows.labels[:60]), mlp((64,), 10)
    usual, long = (linearized(network, public=public, steps=n) for n in (None, 300))
    assert 0.05 < network.loss(usual.point.float(), public) < 0.1
    assert network.loss(long.point.float(), public) < 0.01
    assert usual.jacobian_bound < long.jacobian_bound


@pytest.mark.long
def test_ordinary_training_begins_with_small_steps_by_default():
    outcome = unlearn(trained("usual", hidden=True), REQUEST, "newton-fisher")
    config = train_ordinary(outcome).config
    first = config.local.rate(0, config.rounds)
    assert first == pytest.approx(config.local.learning_rate / 100)
