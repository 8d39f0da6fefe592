"""Pruned and weight-normalized modules train like any other; Opacus's are refused."""

import copy
import pickle
import warnings

import pytest
import torch
from networks import blobs
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import parametrizations, prune

from dfl_unlearn import (
    DpGossip,
    FlatModel,
    ForgetRequest,
    LocalSteps,
    SimulationConfig,
    simulate,
    unlearn,
)
from dfl_unlearn.errors import UnsupportedModelError

DATA = blobs([8, 8])
X, Y = DATA.store.inputs[:8], DATA.store.labels[:8]
STEPS = SimulationConfig.plain(rounds=2, local=LocalSteps(batch_size=None))


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.LSTM(2, 5, batch_first=True), nn.Linear(5, 3)

    def forward(self, x):
        return self.last(self.first(x.view(-1, 3, 2))[0][:, -1])


def perceptron():
    return nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 3))


def pruned_twice(layer, name):
    prune.l1_unstructured(layer, name, amount=0.3)
    prune.ln_structured(layer, name, amount=1, n=2, dim=1)


def hooked_weight_norm(layer, name):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", FutureWarning)
        nn.utils.weight_norm(layer, name)


CHANGES = [pruned_twice, hooked_weight_norm, parametrizations.weight_norm]


def changed(change, kind=perceptron):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        module = kind()
    change(next(module.children()), "weight" if kind is perceptron else "weight_hh_l0")
    module(X)  # leaves weights with a graph behind
    return module


def descended(module):
    """The parameters after the two steps of ``STEPS``, taken by torch."""
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    for _ in range(2):
        optimizer.zero_grad()
        F.cross_entropy(module(X), Y).backward()
        optimizer.step()
    return nn.utils.parameters_to_vector(module.parameters()).detach()


def trained_on_x(model):
    data = type(DATA).from_tensors([(X, Y)] * 2, test=(X, Y), num_classes=3)
    return simulate("complete", data, model, STEPS)


@pytest.mark.parametrize("kind", [perceptron, Recurrent])
@pytest.mark.parametrize("change", CHANGES)
def test_derived_weights_take_torchs_steps_and_can_be_sent(change, kind):
    module = changed(change, kind)
    run = trained_on_x(module)
    params = run.state.params[0]
    torch.testing.assert_close(params, descended(module))
    module.load_state_dict(run.model.state_dict(params))
    sent = pickle.loads(pickle.dumps(run.model.standalone(params)))
    assert torch.equal(sent(X), copy.deepcopy(run.model).standalone(params)(X))
    torch.testing.assert_close(run.model.predict(params, X), module(X))


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:There is a performance drop")
@pytest.mark.parametrize("change", CHANGES)
def test_derived_weights_work_with_vmap_clipping_and_unlearning(change):
    module = changed(change)
    run = simulate("complete", DATA, module, SimulationConfig.plain(rounds=1))
    batched = simulate(
        "complete", DATA, module, SimulationConfig.plain(rounds=1, kernel="vmap")
    )
    torch.testing.assert_close(batched.state.params, run.state.params)
    private = SimulationConfig.plain(rounds=1, trainer=DpGossip(rate=0.5))
    assert simulate("complete", DATA, module, private).state.params.isfinite().all()
    outcome = unlearn(run, ForgetRequest.samples(0, [1]), "retrain")
    assert not torch.equal(outcome.state.params, run.state.params)


@pytest.mark.parametrize("batch_norm", ["freeze", "replace"])
def test_a_pruned_module_may_have_batch_normalization(batch_norm):
    module = changed(pruned_twice).insert(1, nn.BatchNorm1d(5))
    model = FlatModel.from_module(module, "cross-entropy", batch_norm=batch_norm)
    assert trained_on_x(model).state.params.isfinite().all()
    assert "weight_mask" in model.lasting_condition.value  # it may stem from the data


def test_a_pruned_module_extracts_features():
    module = changed(pruned_twice)
    found = DATA.with_features(module, centre=False, cache=False).store.inputs[:8, :-1]
    torch.testing.assert_close(F.normalize(found).float(), F.normalize(module(X)))


def test_spectral_norm_is_refused_as_a_hook_too():
    with pytest.raises(UnsupportedModelError, match="remove spectral_norm"):
        trained_on_x(changed(nn.utils.spectral_norm))


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:Full backward hook")
@pytest.mark.parametrize("inner", [False, True])
def test_an_opacus_model_is_refused_with_a_remedy_that_works(inner):
    from opacus import GradSampleModule

    module = perceptron()
    expected = descended(copy.deepcopy(module))
    wrapped = GradSampleModule(module)
    wrapped(X).sum().backward()
    with pytest.raises(UnsupportedModelError, match=r"to_standard_module.*DpGossip"):
        trained_on_x(module if inner else wrapped)
    run = trained_on_x(wrapped.to_standard_module())
    torch.testing.assert_close(run.state.params[0], expected)
