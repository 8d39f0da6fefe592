"""A trained module that takes raw samples."""

import numpy as np
import pandas as pd
import pytest
import torch

from dfl_unlearn import ForgetRequest, PeerData, simulate, unlearn
from dfl_unlearn.errors import DataError, InvalidArgumentError, UnsupportedRequestError


def table():
    draws = np.random.default_rng(0)
    age, income = draws.normal(50, 10, 300), draws.normal(40_000, 9_000, 300)
    ward = draws.choice(["a", "b"], 300)
    risk = (age - 50) / 10 - (income - 40_000) / 9_000 + (ward == "a") - 0.5
    columns = {"age": age, "ward": ward, "income": income}
    return pd.DataFrame({**columns, "ill": 1 * (risk > 0), "stay": 500 + risk})


def trained(label, model, features=("age", "income"), **options):
    data = PeerData.from_table(
        table(), label=label, features=list(features), peers=3, **options
    )
    return simulate("ring", data, model, rounds=100)


def test_raw_rows_get_the_predictions_of_standardized_ones():
    run, rows = trained("ill", "logistic"), table()
    assert "preprocess=True" in str(run)
    plain = run.module(0, preprocess=False)
    with pytest.raises(InvalidArgumentError, match="preprocess=True"):
        run.module(0)
    expected = plain(run.data.preprocessing.transform(rows))
    module = run.module(0, preprocess=True)
    assert torch.allclose(module(rows), expected, atol=1e-5)
    raw = torch.tensor(rows[["age", "income"]].to_numpy())
    assert torch.allclose(module(raw), expected, atol=1e-5)
    assert module.table.raw is None  # it may be given away
    with pytest.raises(DataError, match=r"shape \(B, 2\)"):
        module(raw[:, :1])


def test_an_outcome_encodes_categories_and_restores_the_targets_units():
    run = trained("stay", "linear", ("age", "ward", "income"), one_hot=["ward"])
    outcome = unlearn(run, ForgetRequest.whole_peer(1), "retrain")
    predicted = outcome.module(0, preprocess=True)(table())[:, 0].detach().numpy()
    assert np.abs(predicted - table()["stay"]).max() < 0.3


def test_images_are_scaled_and_features_are_refused():
    images = torch.randint(256, (12, 1, 4, 4), dtype=torch.uint8)
    part = images, torch.arange(12) % 2
    data = PeerData.from_tensors([part, part], test=part)
    run = simulate("complete", data, "logistic", rounds=1)
    expected = run.module(0)(images / 255)
    assert torch.allclose(run.module(0, preprocess=True)(images), expected)
    run = simulate(
        "complete",
        data.with_features("random", width=8, centre=False),
        "head",
        rounds=1,
    )
    with pytest.raises(UnsupportedRequestError, match="with_features"):
        run.module(0, preprocess=True)


def test_several_inputs_are_refused_with_a_remedy_that_works():
    inputs = torch.randn(6, 2), torch.randn(6, 3)
    part = inputs, torch.arange(6) % 2
    data = PeerData.from_tensors([part, part], test=part)
    run = simulate("complete", data, torch.nn.Bilinear(2, 3, 2), rounds=1)
    with pytest.raises(UnsupportedRequestError, match="several inputs"):
        run.module(0, preprocess=True)
    assert run.module(0)(*inputs).shape == (6, 2)
