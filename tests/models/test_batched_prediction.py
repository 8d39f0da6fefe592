"""Skipping zero inputs gives the predictions of the PyTorch module."""

from unittest.mock import Mock

import pytest
import torch

from dfl_unlearn import RngTree, zoo
from dfl_unlearn.models.sequential import batched_prediction
from dfl_unlearn.models.sequential.batched_prediction import _dense_product


def case(name, density, classes=10):
    model = zoo.build(name, input_shape=(50,), num_classes=classes)
    params = torch.stack([model.init(RngTree(seed)) for seed in range(27)])
    draw = torch.Generator().manual_seed(0)
    params += torch.randn(params.shape, generator=draw) / 10
    inputs = torch.randn(50, 130, generator=draw).T  # not contiguous
    inputs *= torch.rand(130, 50, generator=draw) < density
    inputs[[0, 7, -1]] = 0
    return model, params, inputs


@pytest.mark.parametrize(
    ("name", "density", "classes", "sparse"),
    [
        ("mlp", 0.2, 10, True),
        ("logistic", 0.2, 10, True),
        ("mlp", 0.0, 10, True),
        ("mlp", 0.5, 10, False),
        ("mlp", 0.2, 0, False),
    ],
)
def test_classifiers_skip_zeros_of_sparse_inputs(
    name, density, classes, sparse, monkeypatch
):
    product = Mock(wraps=batched_prediction.embedding_bag)
    monkeypatch.setattr(batched_prediction, "embedding_bag", product)
    model, params, inputs = case(name, density, classes)
    wanted = torch.stack([model.predict(row, inputs) for row in params])
    torch.testing.assert_close(model.predict_all(params, inputs), wanted)
    assert product.called == sparse


def test_a_diverged_weight_gives_nan_even_for_a_zero_input():
    model, params, inputs = case("mlp", 0.2)
    params[3, 0] = torch.nan
    found = model.predict_all(params, inputs)
    assert found[3].isnan().all()
    assert found.isnan().sum() == found[3].numel()


@pytest.mark.filterwarnings("error")
def test_an_invalid_product_gives_nan_without_a_warning():
    features = torch.tensor([[0.0, 1.0], [2.0, 1.0]])
    product = _dense_product(features, torch.tensor([[torch.inf, 1.0]]))
    assert product.isnan().tolist() == [[True], [False]]
