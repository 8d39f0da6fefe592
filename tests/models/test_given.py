"""Whatever is given as a model trains with the right figures, or says what is wrong."""

import logging
import sys

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.errors import InvalidArgumentError, InvalidTypeError
from dfl_unlearn.models.as_model import as_model
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.modules.initialization import reset_parameters
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.simulator import simulate

per_row = nn.BCEWithLogitsLoss(reduction="none")


def dense(inputs, outputs):
    """A linear layer with the same weights in every session."""
    layer = nn.Linear(inputs, outputs)
    reset_parameters(layer, RngTree(0).torch("init"))
    return layer


def data_of(kind="two", rows=40, seed=0):
    """Separable rows at two peers: classes, the same as floats, or a linear target."""
    rng = np.random.default_rng(seed)
    x = rng.normal(size=(3 * rows, 4)).astype(np.float32)
    z = x @ np.array([2.0, -1.0, 1.0, 0.5], np.float32) + 0.4
    y = {
        "two": (z > 0).astype(np.int64),
        "three": np.digitize(z, [-1, 1]),
        "floats": (z > 0).astype(np.float32),
        "numbers": z,
    }[kind]
    parts = [
        (torch.from_numpy(x[i : i + rows]), torch.from_numpy(y[i : i + rows]))
        for i in range(0, 3 * rows, rows)
    ]
    return PeerData.from_tensors(parts[:2], test=parts[2])


def trained(model, data, rounds=60):
    config = SimulationConfig.plain(rounds=rounds, local=LocalSteps(learning_rate=0.2))
    return simulate("complete", data, as_model(model, data), config)


class Flat(nn.Module):
    """One output per row without a column."""

    def __init__(self):
        super().__init__()
        self.layer = dense(4, 1)

    def forward(self, x):
        return self.layer(x).squeeze(-1)


class Squeezed(nn.Module):
    """Drops a batch of one row with the column."""

    def __init__(self, outputs=1):
        super().__init__()
        self.layer = dense(4, outputs)

    def forward(self, x):
        return self.layer(x).squeeze()


def probability():
    return nn.Sequential(dense(4, 1), nn.Sigmoid())


ONE_OUTPUT = {
    "an own logistic loss": (
        dense(4, 1),
        lambda z, y: per_row(z.squeeze(-1), y.float()),
        0,
    ),
    "labels left as integers": (
        dense(4, 1),
        lambda z, y: per_row(z.squeeze(-1), y),
        0,
    ),
    "losses in a column": (
        dense(4, 1),
        lambda z, y: per_row(z, y[:, None].float()),
        0,
    ),
    "outputs without a column": (Flat(), lambda z, y: per_row(z, y.float()), 0),
    "torch's loss with its mean": (Flat(), nn.BCEWithLogitsLoss(), 0),
    "a batch of one squeezed": (Squeezed(), lambda z, y: per_row(z, y.float()), 0),
    "classes called -1 and 1": (dense(4, 1), nn.SoftMarginLoss(), 0),
    "a weight on class 1": (
        dense(4, 1),
        nn.BCEWithLogitsLoss(pos_weight=torch.tensor(2.0)),
        0,
    ),
    "a hinge": (
        dense(4, 1),
        lambda z, y: F.relu(1 - (2 * y - 1) * z[:, 0]),
        0,
    ),
    "a probability": (probability(), nn.BCELoss(), 0.5),
    "squared errors of classes": (dense(4, 1), nn.MSELoss(), 0.5),
}


@pytest.mark.matrix(every=3)
@pytest.mark.long
@pytest.mark.parametrize("name", ONE_OUTPUT)
def test_one_output_is_judged_by_its_own_threshold(name):
    module, loss, threshold = ONE_OUTPUT[name]
    data = data_of()
    run = trained(FlatModel.from_module(module, loss), data)
    plain = FlatModel.from_module(module, lambda z, y: z)
    outputs = plain.predict(run.state.params[0], data.test.inputs).reshape(-1)
    right = ((outputs > threshold) == data.test.labels).double().mean()
    assert run.history.accuracy[-1][0] == pytest.approx(float(right), abs=1e-12)
    assert right > 0.85
    scores = run.model.predict(run.state.params[0], data.test.inputs)
    assert scores.shape == (40, 2)
    assert torch.equal(scores.argmax(1), (outputs > threshold).long())


def test_scores_of_one_output_have_its_probabilities():
    data = data_of()
    params = torch.linspace(-1, 1, 5)
    x, y = data.test.inputs, data.test.labels
    logit = FlatModel.from_module(dense(4, 1), "binary-logistic")
    law = logit.predict(params, x).softmax(1)
    for module, loss in (
        (dense(4, 1), lambda z, y: per_row(z[:, 0], y.float())),
        (probability(), nn.BCELoss()),
    ):
        model = as_model(FlatModel.from_module(module, loss), data)
        scores = model.predict(params, x)
        torch.testing.assert_close(scores.softmax(1), law, rtol=1e-4, atol=1e-6)
        torch.testing.assert_close(scores, model.predict_all(params[None], x)[0])
        torch.testing.assert_close(
            model.losses_of(scores, y), model.sample_losses(params, (x, y))
        )


def test_the_given_model_goes_on_returning_what_its_module_does():
    data = data_of()
    model = FlatModel.from_module(dense(4, 1), lambda z, y: per_row(z[:, 0], 1.0 * y))
    bound = as_model(model, data)
    assert model.predict(torch.zeros(5), data.test.inputs).shape == (40, 1)
    assert bound.predict(torch.zeros(5), data.test.inputs).shape == (40, 2)
    assert as_model(bound, data) is bound


def test_a_regression_with_a_loss_of_its_own_has_squared_errors():
    data = data_of("numbers")
    huber = nn.HuberLoss()
    run = trained(FlatModel.from_module(dense(4, 1), huber), data)
    z = run.model.predict(run.state.params[0], data.test.inputs)
    assert z.shape == (40,)
    error = -float((z - data.test.labels).double().square().mean())
    assert run.history.accuracy[-1][0] == pytest.approx(error)
    assert error > -0.05


@pytest.mark.parametrize(
    ("module", "kind", "loss"),
    [
        (dense(4, 2), "two", "cross-entropy"),
        (dense(4, 1), "two", "binary-logistic"),
        (Flat(), "two", "binary-logistic"),
        (dense(4, 3), "three", "cross-entropy"),
        (Squeezed(3), "three", "cross-entropy"),
        (dense(4, 1), "numbers", "squared-error"),
    ],
)
def test_a_plain_module_gets_the_loss_that_the_labels_ask_for(
    module, kind, loss, caplog
):
    caplog.set_level(logging.INFO, "dfl_unlearn")
    data = data_of(kind)
    model = as_model(module, data)
    assert model.loss_name == loss
    assert f"the loss {loss}" in caplog.text
    run = trained(model, data)
    assert run.history.accuracy[-1].min() > (0.75 if data.num_classes else -0.05)


def test_one_probability_of_a_plain_module_has_its_own_loss(caplog):
    caplog.set_level(logging.INFO, "dfl_unlearn")
    run = trained(probability(), data_of())
    assert "nn.BCELoss()" in caplog.text
    assert run.history.accuracy[-1].min() > 0.85


@pytest.mark.long
def test_wrapped_modules_are_taken_out(monkeypatch):
    module = sys.modules[nn.DataParallel.__module__]
    # Wherever the tests run:
    monkeypatch.setattr(module, "_get_available_device_type", lambda: None)
    plain = dense(4, 2)
    for wrapped in (nn.DataParallel(plain), torch.compile(plain)):
        assert as_model(wrapped, data_of()).structure is not None
        model = FlatModel.from_module(wrapped, "cross-entropy")
        assert list(model.segments) == ["weight", "bias"]


def test_a_name_is_built_for_the_data():
    model = as_model("logistic", data_of("three"))
    assert model.size == 15
    assert as_model(model, data_of("three")) is model


def mixing(z, y):
    return ((z - y) ** 2).mean(dim=1)


class Centred(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = dense(4, 2)

    def forward(self, x):
        return self.layer(x - x.mean(0))


@pytest.mark.parametrize(
    ("model", "kind", "message"),
    [
        (dense(5, 2), "two", r"model: must take inputs of shape \(4,\).*Flatten"),
        (nn.Conv2d(1, 2, 3), "two", r"model: must take inputs of shape \(4,\)"),
        (dense(4, 2), "three", r"must give 3 outputs .* got outputs of shape \(2,\)"),
        (dense(4, 1), "three", r"must give 3 outputs .* regression are floats"),
        (dense(4, 2), "numbers", r"must give one output .* classes are int64"),
        (
            FlatModel.from_module(dense(4, 1), mixing),
            "two",
            r"loss: must compare each output with its own target.*squeeze",
        ),
        (
            FlatModel.from_module(dense(4, 1), lambda z, y: ((z - y) ** 2).mean()),
            "two",
            r"loss: must compare each output with its own target.*squeeze",
        ),
        (
            FlatModel.from_module(dense(4, 1), lambda z, y: (z[:, 0] - y).sum().item()),
            "two",
            r"loss: must return a tensor, got float",
        ),
        (
            FlatModel.from_module(dense(4, 1), nn.BCELoss()),
            "two",
            r"loss: must take outputs .* use nn.BCEWithLogitsLoss\(\)",
        ),
        (
            FlatModel.from_module(dense(4, 2), nn.MSELoss()),
            "two",
            r"loss: must get one output per sample for MSELoss",
        ),
        (
            FlatModel.from_module(dense(4, 1), "cross-entropy"),
            "two",
            r"model: must be for 2 classes",
        ),
        (
            FlatModel.from_module(dense(4, 1), "binary-logistic"),
            "floats",
            r"got one for 2 classes.*classes are int64",
        ),
        (Centred(), "two", r"module: its outputs must be the same for a sample alone"),
        (
            FlatModel.from_module(dense(4, 1), lambda z, y: (z[:, 0] - y) ** 2),
            "three",
            r"must give one output per class",
        ),
    ],
)
def test_what_does_not_fit_is_said_before_the_first_round(model, kind, message):
    with pytest.raises(InvalidArgumentError, match=message):
        as_model(model, data_of(kind))


class Focal(nn.Module):
    """As such modules are written: with a mean over the batch by default."""

    def __init__(self, reduction="mean"):
        super().__init__()
        self.reduction = reduction

    def forward(self, z, y):
        log = F.log_softmax(z, dim=1).gather(1, y[:, None])[:, 0]
        losses = -((1 - log.exp()) ** 2) * log
        return losses.mean() if self.reduction == "mean" else losses


def test_a_loss_module_that_can_leave_out_its_mean_does():
    focal = Focal()
    run = trained(FlatModel.from_module(dense(4, 2), focal), data_of())
    assert run.history.accuracy[-1].min() > 0.85
    assert focal.reduction == "mean"


def test_something_else_than_a_model_is_refused():
    with pytest.raises(InvalidTypeError, match=r"model: must be a FlatModel, got int"):
        as_model(3, data_of())
    with pytest.raises(InvalidTypeError, match=r"write CrossEntropyLoss\(\)"):
        FlatModel.from_module(dense(4, 2), nn.CrossEntropyLoss)


@pytest.mark.parametrize(
    ("module", "loss", "layer"),
    [
        (nn.Sequential(dense(4, 2), nn.Softmax(dim=1)), "cross-entropy", "softmax"),
        (
            nn.Sequential(dense(4, 2), nn.Softmax(dim=1)),
            nn.CrossEntropyLoss(weight=torch.tensor([1.0, 3.0])),
            "softmax",
        ),
        (probability(), "binary-logistic", "sigmoid"),
        (probability(), lambda z, y: per_row(z[:, 0], y), "sigmoid"),
    ],
)
def test_probabilities_under_a_loss_that_takes_logits_are_doubted(module, loss, layer):
    with pytest.warns(UserWarning, match=f"remove the last {layer}"):
        as_model(FlatModel.from_module(module, loss), data_of())


def test_doubted_probabilities_are_still_told_apart_at_one_half():
    data = data_of()
    with pytest.warns(UserWarning, match="remove the last sigmoid"):
        run = trained(FlatModel.from_module(probability(), "binary-logistic"), data)
    scores = run.model.predict(run.state.params[0], data.test.inputs)
    outputs = run.model.outputs(run.state.params[0], data.test.inputs)
    assert torch.equal(scores.argmax(1), (outputs > 0.5).long())
    assert len(scores.argmax(1).unique()) == 2


def test_probabilities_under_their_own_loss_are_not_doubted():
    log = nn.Sequential(dense(4, 2), nn.LogSoftmax(dim=1))
    soft = nn.Sequential(dense(4, 2), nn.Softmax(dim=1))

    def own(p, y):
        return -p.gather(1, y[:, None])[:, 0].log()

    for module, loss in ((log, nn.NLLLoss()), (log, "cross-entropy"), (soft, own)):
        run = trained(FlatModel.from_module(module, loss), data_of())
        assert run.history.accuracy[-1].min() > 0.9


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.cell, self.out = nn.GRU(1, 3, batch_first=True), dense(3, 2)

    def forward(self, x):
        state = torch.zeros(1, len(x), 3)
        return self.out(self.cell(x.unsqueeze(-1), state)[0][:, -1])


weights = torch.tensor([1.0, 3.0])
FLOAT32 = {
    "class weights": (dense(4, 2), nn.CrossEntropyLoss(weight=weights)),
    "class weights in a function": (
        dense(4, 2),
        lambda z, y: F.cross_entropy(z, y, weights, reduction="none"),
    ),
    "float labels": (dense(4, 1), lambda z, y: per_row(z.squeeze(-1), y.float())),
    "zeros in forward": (Recurrent(), "cross-entropy"),
    "weights in float64": (dense(4, 2), nn.CrossEntropyLoss(weight=weights.double())),
    "weights in float64 in a function": (
        dense(4, 2),
        lambda z, y: F.cross_entropy(z, y, weights.double(), reduction="none"),
    ),
}


class Scaled(nn.Module):
    """Outputs in float64, as a NumPy array in ``forward`` makes them."""

    def __init__(self):
        super().__init__()
        self.layer = dense(4, 2)
        self.scale = torch.from_numpy(np.array([2.0, 1.0]))

    def forward(self, x):
        return self.layer(x) * self.scale


FLOAT32["scales in float64"] = (Scaled(), "cross-entropy")


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("name", FLOAT32)
def test_constants_in_float32_do_not_end_a_run(name, dtype):
    module, loss = FLOAT32[name]
    data, model = data_of(), FlatModel.from_module(module, loss)
    run = simulate(
        "complete", data, model, SimulationConfig.plain(rounds=2, dtype=dtype)
    )
    assert run.state.round == 2
    batch = data.test.inputs, data.test.labels
    start = model.init(RngTree(0))
    single = model.sample_losses(start, batch)
    double = model.sample_losses(start.double(), batch)
    assert double.dtype == torch.float64
    torch.testing.assert_close(single.double(), double, rtol=1e-5, atol=1e-6)


def test_class_weights_of_torch_weigh_every_row():
    model = FlatModel.from_module(dense(4, 2), FLOAT32["class weights"][1])
    x, y = data_of().test.inputs, data_of().test.labels
    z = x.double() @ torch.eye(4, 2, dtype=torch.float64)
    params = torch.cat([torch.eye(2, 4).reshape(-1), torch.zeros(2)]).double()
    expected = weights.double()[y] * (z.logsumexp(1) - z.gather(1, y[:, None])[:, 0])
    torch.testing.assert_close(model.sample_losses(params, (x, y)), expected)
