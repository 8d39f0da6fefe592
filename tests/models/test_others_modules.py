"""Classifiers of other libraries, and modules with several inputs."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.errors import InvalidArgumentError, UnsupportedModelError
from dfl_unlearn.models.as_model import as_model
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.multi_input import SeveralInputs, joined
from dfl_unlearn.simulation.simulator import simulate


def images(side=8, classes=3, seed=0):
    rng = np.random.default_rng(seed)
    x = torch.from_numpy(rng.random((36, 1, side, side), dtype=np.float32))
    y = torch.from_numpy(rng.integers(0, classes, 36))
    parts = [(x[i : i + 12], y[i : i + 12]) for i in (0, 12, 24)]
    return PeerData.from_tensors(parts[:2], test=parts[2], num_classes=classes)


def trained(model, data, rounds=2):
    run = simulate(
        "complete", data, as_model(model, data), SimulationConfig.plain(rounds=rounds)
    )
    assert run.state.params.isfinite().all()
    return run


def test_vision_models_of_transformers_are_trained_on_their_logits():
    transformers = pytest.importorskip(
        "transformers", reason="needs transformers: pip install '.[language]'"
    )
    config = transformers.ViTConfig(
        hidden_size=8,
        num_hidden_layers=1,
        num_attention_heads=2,
        intermediate_size=16,
        image_size=8,
        patch_size=4,
        num_channels=1,
        num_labels=3,
    )
    data, vit = images(), transformers.ViTForImageClassification(config)
    run = trained(vit, data)
    row = run.state.params[0]
    nn.utils.vector_to_parameters(row, vit.parameters())
    with torch.no_grad():
        logits = vit.eval()(data.test.inputs).logits
    torch.testing.assert_close(run.model.predict(row, data.test.inputs), logits)
    right = (logits.argmax(1) == data.test.labels).double().mean()
    assert run.history.accuracy[-1][0] == pytest.approx(float(right))


class Wrapped(nn.Module):
    """Answers in a way of its own."""

    def __init__(self, how):
        super().__init__()
        self.layer, self.how = nn.Linear(64, 3), how

    def forward(self, x):
        return self.how(self.layer(x.flatten(1)))


@pytest.mark.parametrize(
    "how",
    [
        lambda z: (z, z.sum()),
        lambda z: {"features": 2 * z, "logits": z},
        lambda z: {"out": z, "aux": 2 * z},
        lambda z: [z],
        lambda z: {"scores": z},
    ],
)
def test_logits_are_found_in_tuples_and_mappings(how):
    data = images()
    plain = FlatModel.from_module(Wrapped(lambda z: z), "cross-entropy")
    model = as_model(Wrapped(how), data)
    x = data.test.inputs
    assert torch.equal(model.predict(plain.start, x), plain.predict(plain.start, x))
    trained(model, data)


def test_an_answer_without_logits_is_refused():
    with pytest.raises(UnsupportedModelError, match="return the logits from forward"):
        as_model(Wrapped(lambda z: {"a": "text"}), images())


@pytest.mark.parametrize(
    ("how", "logits"),
    [
        (lambda z: (torch.cat([z, z], 1), z), 1),
        (lambda z: ((2 * z, 3 * z), z), 1),
        (lambda z: [z[:, :1], 3 * z, z], -1),
        (lambda z: {"a": 2 * z, "b": z}, "b"),
        (lambda z: SimpleNamespace(hidden=2 * z, scores=z), "scores"),
    ],
)
def test_ambiguous_logits_are_selected_and_never_guessed(how, logits):
    data = images()
    with pytest.raises(UnsupportedModelError, match=r"from_module\(.*logits=\.\.\."):
        as_model(Wrapped(how), data)
    model = FlatModel.from_module(Wrapped(how), "cross-entropy", logits=logits)
    plain = FlatModel.from_module(Wrapped(lambda z: z), "cross-entropy")
    x = data.test.inputs
    assert torch.equal(model.predict(plain.start, x), plain.predict(plain.start, x))
    assert type(trained(model, data).module(0)(x.float())) is type(how(x))
    with pytest.raises(InvalidArgumentError, match=r"logits: must select .* got 7"):
        as_model(FlatModel.from_module(Wrapped(how), "cross-entropy", logits=7), data)


def normalized():
    return nn.Sequential(
        nn.Conv2d(1, 4, 3),
        nn.BatchNorm2d(4),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(144, 4),
        nn.BatchNorm1d(4),
        nn.Linear(4, 3),
    )


def test_batch_normalization_is_replaced_on_request():
    module, data = normalized(), images()
    with pytest.raises(UnsupportedModelError, match="batch_norm='replace'"):
        FlatModel.from_module(module, "cross-entropy", batch_norm="refuse")
    model = FlatModel.from_module(module, "cross-entropy", batch_norm="replace")
    assert model.replaced == ("1", "5")
    assert isinstance(module[1], nn.BatchNorm2d)
    kinds = [type(layer) for _, layer in model.modules()]
    assert kinds.count(nn.GroupNorm) == 2
    own = nn.utils.parameters_to_vector(module.parameters()).detach()
    assert torch.equal(model.start, own)  # scales begin with 1, shifts with 0
    # In groups of one number each all rows would look alike.
    assert model.predict(model.start, data.test.inputs).std(0).min() > 1e-4
    trained(model, data)


class Activated(nn.BatchNorm2d):
    """As timm has it: what follows is part of the layer."""

    def __init__(self, features):
        super().__init__(features, affine=False)
        self.drop, self.act = nn.Identity(), nn.ReLU()

    def forward(self, x):
        return self.act(self.drop(super().forward(x)))


def test_an_activation_inside_a_normalization_stays():
    model = FlatModel.from_module(
        nn.Sequential(nn.Conv2d(1, 4, 3), Activated(4), nn.Flatten()),
        "cross-entropy",
        batch_norm="replace",
    )
    assert model.replaced == ("1",)
    outputs = model.predict(model.start, images().test.inputs)
    assert outputs.min() == 0
    assert outputs.max() > 0


def test_a_classifier_of_torchvision_is_trained():
    from torchvision.models import mobilenet_v3_small

    net = mobilenet_v3_small(num_classes=3, width_mult=0.2)
    net.features[0][0] = nn.Conv2d(1, net.features[0][0].out_channels, 3, padding=1)
    model = FlatModel.from_module(net, "cross-entropy", batch_norm="replace")
    assert len(model.replaced) == 34
    assert model.drops
    trained(model, images(), rounds=1)


@pytest.mark.parametrize(
    "frozen", [nn.Linear(64, 5), nn.GRU(64, 5, batch_first=True), nn.Flatten(0, 0)]
)
def test_layers_that_are_not_to_be_trained_stay_as_they_are(frozen):
    class Tuned(nn.Module):
        def __init__(self):
            super().__init__()
            self.body, self.head = frozen.requires_grad_(False), nn.LazyLinear(3)

        def forward(self, x):
            seen = self.body(x.reshape(len(x), 1, 64))
            seen = seen[0] if isinstance(seen, tuple) else seen
            return self.head(seen.flatten(1).tanh())

    data, module = images(), Tuned()
    run = trained(module, data)
    assert set(run.model.segments) == {"head.weight", "head.bias"}
    kept = run.model.state_dict(run.state.params[0])
    for name, value in frozen.state_dict().items():
        assert torch.equal(kept[f"body.{name}"], value)
    single, double = (
        run.model.predict(run.state.params[0].to(kind), data.test.inputs)
        for kind in (torch.float32, torch.float64)
    )
    torch.testing.assert_close(single.double(), double, rtol=1e-4, atol=1e-5)


def test_images_without_a_channel_get_one_for_a_network_that_reads_it(caplog):
    caplog.set_level("INFO", "dfl_unlearn")
    full = images()
    flat = PeerData.from_tensors(
        [(full.local(i).inputs[:, 0], full.local(i).labels) for i in range(2)],
        test=(full.test.inputs[:, 0], full.test.labels),
        num_classes=3,
    )
    net = nn.Sequential(nn.Conv2d(1, 2, 3), nn.Flatten(), nn.Linear(72, 3))
    run = trained(net, flat)
    assert "adding a channel" in caplog.text
    assert torch.equal(run.state.params, trained(net, full).state.params)
    net.load_state_dict(run.model.state_dict(run.state.params[0]))
    dense = nn.Sequential(nn.Flatten(), nn.Linear(64, 3))
    assert as_model(dense, flat).structure is not None
    with pytest.raises(InvalidArgumentError, match=r"nn.Unflatten\(1, \(1, 8, 8\)\)"):
        as_model(net, PeerData.load("digits", peers=2))


class Two(nn.Module):
    def __init__(self):
        super().__init__()
        self.see, self.out = nn.Conv2d(1, 2, 3), nn.Linear(2 * 36 + 1, 3)

    def forward(self, image, age):
        return self.out(torch.cat([self.see(image).flatten(1), age], dim=1))


def test_a_module_with_two_inputs_gets_both():
    data, net = images(), Two()
    ages = torch.arange(12.0)[:, None]
    rows = joined(data.test.inputs, ages)
    assert rows.shape == (12, 65)
    both = SeveralInputs(net, (1, 8, 8), (1,))
    torch.testing.assert_close(both(rows), net(data.test.inputs, ages))
    peers = PeerData.from_tensors(
        [(rows, data.test.labels)] * 2, (rows, data.test.labels)
    )
    trained(both, peers)
    with pytest.raises(InvalidArgumentError, match=r"got 64 in .* samples of 65"):
        as_model(SeveralInputs(net, (1, 8, 8)), peers)
    with pytest.raises(
        InvalidArgumentError, match="same number of samples, got 12, 11"
    ):
        joined(data.test.inputs, ages[1:])


def test_bytes_beside_floats_are_joined_as_fractions():
    pixels = torch.tensor([[0, 255]], dtype=torch.uint8)
    assert joined(pixels, torch.tensor([[7.0]])).tolist() == [[0.0, 1.0, 7.0]]
    assert joined(pixels, pixels).dtype == torch.uint8
