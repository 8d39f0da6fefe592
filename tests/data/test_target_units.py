"""A table's regression target trains in any unit, and is scored in that unit."""

from functools import cache

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn

import dfl_unlearn as dfl
from dfl_unlearn.errors import DataError

RANDOM = np.random.default_rng(0)
TABLE = pd.DataFrame(
    {
        "patient": [f"P-{k}" for k in range(240)],
        "site": RANDOM.choice(
            ["west", "east", "north", "south"], 240, p=[0.4, 0.3, 0.2, 0.1]
        ),
        "age": RANDOM.uniform(18, 65, 240),
    }
)
TABLE["cost"] = (
    TABLE["age"] / 20 + (TABLE["site"] == "east") + RANDOM.normal(0, 0.2, 240)
)
LEAVE = dfl.ForgetRequest.whole_peer("east")


def read(table=TABLE, **options):
    return dfl.PeerData.from_table(table, "cost", peer="site", id="patient", **options)


def in_units(unit):
    return TABLE.assign(cost=TABLE["cost"] * unit)


def error(run):
    return -run.history.accuracy[-1].mean()


def relative_error(run):
    """That of peer 0 on the table's own rows."""
    table = run.data.preprocessing
    targets = table.original_targets(run.data.test.labels)
    return -run.history.accuracy[-1, 0] / float(targets.double().var())


@cache
def trained(unit, private=False):
    trainer = dfl.DpGossip(epsilon=8) if private else None
    data = read(in_units(unit))
    return dfl.simulate("ring", data, "mlp", rounds=20, seed=0, trainer=trainer)


@pytest.mark.parametrize("unit", [1e-4, 1e7])
@pytest.mark.parametrize("private", [False, True])
def test_the_error_follows_the_unit_of_the_target(unit, private):
    found, usual = trained(unit, private), trained(1, private)
    np.testing.assert_allclose(
        found.history.accuracy / unit**2, usual.history.accuracy, rtol=0.01
    )
    np.testing.assert_allclose(
        found.own_scores() / unit**2, usual.own_scores(), rtol=0.01
    )


@pytest.mark.parametrize("unit", [1e4, 1e-4])
def test_scores_are_those_of_the_predictions_for_raw_rows(unit):
    table = in_units(unit)
    train, test = table[:180], table[180:]
    run = dfl.simulate("ring", read(train, test=test), "mlp", rounds=20)
    result = dfl.compare(run, LEAVE, ["fine-tune", "retrain"])

    def by_hand(source, rows, peers):
        with torch.no_grad():
            found = [source.module(i, preprocess=True)(rows).flatten() for i in peers]
        return np.mean((torch.stack(found).numpy() - rows["cost"].to_numpy()) ** 2)

    assert error(run) == pytest.approx(by_hand(run, test, range(4)), rel=1e-3)
    assert error(run) < 0.6 * test["cost"].var()
    frame = result.to_frame()
    for name in ("fine-tune", "retrain"):
        outcome = result[name]
        sets = {"test-mse": test, "forget-mse": train[train["site"] == "east"]}
        for metric, rows in sets.items():
            right = by_hand(outcome, rows, outcome.members)
            assert frame.loc[name, metric] == pytest.approx(right, rel=1e-3)
        assert f"{frame.loc[name, 'test-mse']:.4g}" in str(outcome)


def test_retraining_does_not_depend_on_a_forgotten_peers_targets():
    other = TABLE.assign(cost=TABLE["cost"].where(TABLE["site"] != "east", 1e3 / 7))
    runs = [dfl.simulate("ring", read(x), "mlp", rounds=3) for x in (TABLE, other)]
    one, two = (dfl.unlearn(run, LEAVE, "retrain") for run in runs)
    assert torch.equal(one.state.params, two.state.params)
    assert one.data.preprocessing.statistics == two.data.preprocessing.statistics
    assert (
        one.data.preprocessing.statistics["cost"]
        != runs[0].data.preprocessing.statistics["cost"]
    )


def test_whole_dollars_are_scaled_and_whole_classes_still_classify():
    dollars = read(in_units(1e4).round({"cost": 0}))
    assert relative_error(dfl.simulate("ring", dollars, "mlp", rounds=20)) < 0.5
    codes = read(TABLE.assign(cost=np.where(TABLE["age"] > 40, 707.0, 101.0)))
    run = dfl.simulate("ring", codes, "logistic", rounds=20)
    assert (run.score, run.data.classes) == ("accuracy", (101, 707))
    assert list(run.data.preprocessing.statistics) == ["age"]


class Rescaled(nn.Linear):
    def forward(self, x):
        return 1e4 * super().forward(x)


def with_loss(loss, **options):
    return dfl.FlatModel.from_module(
        nn.Sequential(nn.Linear(1, 1), nn.Flatten(0)), loss, **options
    )


@pytest.mark.parametrize(
    ("build", "is_scaled"),
    [
        (lambda: nn.Sequential(nn.Linear(1, 4), nn.ReLU(), nn.Linear(4, 1)), True),
        (lambda: with_loss(nn.MSELoss()), True),
        (lambda: with_loss(nn.L1Loss()), True),
        (lambda: with_loss(nn.PoissonNLLLoss()), False),
        (lambda: nn.Sequential(nn.Linear(1, 1), nn.Softplus()), False),
        (lambda: Rescaled(1, 1), False),
    ],
)
def test_a_model_that_needs_the_targets_units_gets_them(build, is_scaled, tmp_path):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = build()
    folder = tmp_path / "run"
    run = dfl.simulate("ring", read(), model, rounds=2, folder=folder)
    stored = dfl.load_run(folder, data=read(), model=model)
    assert torch.equal(stored.data.store.labels, run.data.store.labels)
    for data in (run.data, dfl.unlearn(stored, LEAVE, "retrain").data):
        assert bool(data.store.labels.min() < 0) == is_scaled


def test_public_statistics_must_cover_a_large_target():
    table, age = in_units(1e4), {"age": (40, 14)}
    with pytest.raises(DataError, match="give the label a mean and a deviation"):
        dfl.simulate("ring", read(table, statistics=age), "mlp")
    data = read(table, statistics=age | {"cost": (2e4, 1e4)})
    assert relative_error(dfl.simulate("ring", data, "mlp", rounds=20)) < 0.5
