"""A loss and metric get targets ``(n, 1)`` in the shape they were written for."""

import pandas as pd
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

from dfl_unlearn import FlatModel, PeerData, resume, simulate
from dfl_unlearn.data.datasets import Dataset
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.models.as_model import as_model
from dfl_unlearn.models.column_targets import with_column_targets

X = torch.randn(20, 3, generator=torch.Generator().manual_seed(0))
NUMBERS, CLASSES = X.sum(1, keepdim=True), X.argmax(1, keepdim=True)
LEVELS = torch.tensor([0.1, 0.5, 0.9])


def rmse(z, y):
    return (z - y).square().mean().sqrt()


def ranking(z, y):
    return (F.softplus(z.t() - z) * (y > y.t())).mean()


def listwise(z, y):
    ordered = z[:, 0][y.argsort()]
    return (ordered.logcumsumexp(0) - ordered).mean()


def weighted(z, y):
    return (LEVELS[y] * F.cross_entropy(z, y.view(-1), reduction="none")).mean()


FOR_COLUMNS = {
    "rmse": (rmse, 1, NUMBERS),
    "functional": (F.mse_loss, 1, NUMBERS),
    "per sample": (lambda z, y: (z - y).abs(), 1, NUMBERS),
    "poisson": (nn.PoissonNLLLoss(), 1, NUMBERS.abs()),
    "quantiles": (lambda z, y: ((y - z) * (LEVELS - 1 * (y < z))).mean(), 3, NUMBERS),
    "ranking": (ranking, 1, NUMBERS),
    "two terms": (lambda z, y: ranking(z, y) + rmse(z, y.view_as(z)), 1, NUMBERS),
    "gather": (lambda z, y: -z.log_softmax(1).gather(1, y).mean(), 3, CLASSES),
}
FOR_FLAT = {
    "squeeze": (lambda z, y: rmse(z.squeeze(-1), y), 1, NUMBERS),
    "unsqueeze": (lambda z, y: rmse(z, y.unsqueeze(1)), 1, NUMBERS),
    "squeezed functional": (lambda z, y: F.l1_loss(z[:, 0], y), 1, NUMBERS),
    "listwise": (listwise, 1, NUMBERS),
    "class weights": (nn.CrossEntropyLoss(LEVELS), 3, CLASSES),
    "sample weights": (weighted, 3, CLASSES),
    "index": (lambda z, y: -z[torch.arange(len(y)), y].mean(), 3, CLASSES),
}


def data_of(y, form=lambda x, y: (x, y)):
    peers = [form(X[part], y[part]) for part in torch.arange(20).split([4, 9, 7])]
    return PeerData.from_tensors(peers, test=(X, y))


@pytest.mark.matrix(every=3)
@pytest.mark.parametrize("name", FOR_COLUMNS | FOR_FLAT)
def test_a_loss_has_the_value_that_its_author_meant(name):
    loss, outputs, y = (FOR_COLUMNS | FOR_FLAT)[name]
    model = as_model(FlatModel.from_module(nn.Linear(3, outputs), loss), data_of(y))
    z = X[:, :outputs]
    expected = loss(z, y if name in FOR_COLUMNS else y[:, 0]).mean()
    torch.testing.assert_close(model.module_batch_loss(z, y[:, 0]), expected)


@pytest.mark.parametrize(
    "form",
    [
        lambda x, y: (x.numpy(), y.tolist()),
        lambda x, y: (x.numpy(), pd.DataFrame(y.numpy())),
        lambda x, y: DataLoader(TensorDataset(x, y)),
        lambda x, y: DataLoader(list(zip(x, y, strict=True))),
        lambda x, y: DataLoader(
            TensorDataset(x, y),
            collate_fn=lambda items: tuple(map(torch.stack, zip(*items, strict=True))),
        ),
    ],
)
def test_every_source_remembers_the_column(form):
    assert data_of(NUMBERS, form).column_targets
    whole = Dataset.of(form(X, NUMBERS), (X, NUMBERS))
    assert PeerData.load(whole, peers=2).column_targets


def test_a_metric_gets_the_column_even_if_the_loss_does_not():
    model = FlatModel.from_module(
        nn.Linear(3, 1), FOR_FLAT["squeeze"][0], metric=lambda z, y: -(z - y).abs()
    )
    run = simulate("path", data_of(NUMBERS), model, rounds=2)
    expected = -(run.module(0)(X) - NUMBERS).abs().mean().item()
    assert run.history.accuracy[-1, 0] == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize("name", ["loss", "metric"])
def test_a_broadcast_of_flat_targets_is_refused_unless_it_is_meant(name):
    def fitted(function):
        functions = {"loss": nn.MSELoss(), name: function}
        model = FlatModel.from_module(nn.Linear(3, 1), **functions)
        return as_model(model, data_of(NUMBERS[:, 0]))

    with pytest.raises(InvalidArgumentError, match=f"^{name}: .* got all pairs"):
        fitted(rmse)
    assert not fitted(lambda z, y: rmse(z.squeeze(-1), y)).column_targets
    assert not fitted(lambda z, y: rmse(z, y.flatten())).column_targets


def test_a_broadcast_in_one_term_of_a_loss_is_refused():
    def loss(z, y):
        return ((z.squeeze(-1) - y) ** 2).mean() + (z - y).abs().mean()

    model = FlatModel.from_module(nn.Linear(3, 1), loss)
    with pytest.raises(InvalidArgumentError, match="alone and in a batch"):
        simulate("path", data_of(NUMBERS[:, 0]), model, rounds=2)


@pytest.mark.parametrize("column", [True, False])
def test_a_stored_run_keeps_its_shape_whichever_is_given_later(column, tmp_path):
    shapes = data_of(NUMBERS[:, 0]), data_of(NUMBERS)
    model = FlatModel.from_module(nn.Linear(3, 1), rmse)
    # Only a stored run may have broadcast its flat targets.
    first = model if column else with_column_targets(model, ())
    run = simulate("path", shapes[column], first, rounds=2, folder=tmp_path)
    resumed = resume(tmp_path, rounds=4, data=shapes[not column], model=model)
    whole = simulate("path", run.data, first, resumed.config)
    assert resumed.state.params.equal(whole.state.params)
