"""Language models on a GPU, on machines without one: see ``stand_in_device``."""

import copy
from dataclasses import replace

import numpy as np
import pytest
import torch
from small_language import TEXTS, adapted, whole
from stand_in_device import KIND, StandIn

from dfl_unlearn import AtPeer, ForgetRequest, SimulationConfig, simulate, unlearn
from dfl_unlearn.language.forget import forget
from dfl_unlearn.language.metrics import mean_losses
from dfl_unlearn.language.models import LoraModel, peers_of
from dfl_unlearn.language.multimodal import tiny
from dfl_unlearn.language.multimodal.siu import Siu
from dfl_unlearn.language.threats.relearning_attacks import relearned
from dfl_unlearn.unlearning.methods.dual_optim import DualOptim
from dfl_unlearn.unlearning.single_model.interface import Budget, methods, takes_texts

pytestmark = pytest.mark.long

NAMES = [name for name in methods if takes_texts(methods.get(name)) and name != "siu"]
ONE_STEP = Budget(max_steps=1)
# Adam's first step is the sign of the gradient, so it magnifies rounding near zero.
CLOSE = {"rtol": 1e-3, "atol": 1e-4}


class Counting(StandIn):
    """Notes where the network embeds a batch of texts."""

    def __init__(self):
        super().__init__()
        self.places = set()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        # ``simulate`` tests the model and estimates its memory on one text, on the CPU.
        if func is torch.ops.aten.embedding.default and len(args[1]) > 1:
            self.places.add(args[0].device.type)
        return super().__torch_dispatch__(func, types, args, kwargs)


def assert_forgets_alike(monkeypatch, model, params, method):
    expected = forget(model, params, [0, 1], method, budget=ONE_STEP)
    with Counting().as_gpu(monkeypatch) as gpu:
        found = forget(model, params.to(KIND), [0, 1], method, budget=ONE_STEP)
        assert found.params.device.type == KIND
        torch.testing.assert_close(found.params.cpu(), expected.params, **CLOSE)
    assert not torch.allclose(expected.params, params, **CLOSE)
    assert gpu.places == {KIND}
    assert found.info == expected.info


@pytest.mark.matrix(every=4)
@pytest.mark.parametrize("method", [*NAMES, "fine-tune", DualOptim(base="npo")])
def test_a_language_method_follows_parameters_on_a_gpu(monkeypatch, method):
    assert_forgets_alike(monkeypatch, *adapted(), method)


def test_siu_follows_parameters_on_a_gpu(monkeypatch):
    base = tiny.untrained(tiny.TinyVisualSpec(width=32, layers=1))
    texts = [tiny.naming(k, 0) for k in range(3)]
    model = LoraModel(base.network(base.start), base.encoder, texts, rank=2)
    concept, *others = tiny.concepts()
    method = Siu(concept=concept, others=tuple(others))
    assert_forgets_alike(monkeypatch, model, model.start, method)


def test_methods_metrics_and_answers_follow_a_network_on_a_gpu(monkeypatch):
    def results(device):
        network = copy.deepcopy(whole().network(whole().start)).to(device)
        model = LoraModel(network, whole().encoder, TEXTS, rank=4)
        params = forget(model, adapted()[1], [0, 1], "npo", budget=ONE_STEP).params
        numbers = [
            *mean_losses(model, params, TEXTS[:2]),
            *relearned(model, params, TEXTS[:2], TEXTS[2:4], steps=(1,)),
        ]
        return params, numbers, model.generate(params, TEXTS[:2], most_tokens=2)

    params, numbers, answers = results("cpu")
    with Counting().as_gpu(monkeypatch) as gpu:
        found = results(KIND)
    torch.testing.assert_close(found[0], params, **CLOSE)
    np.testing.assert_allclose(found[1], numbers, rtol=1e-4)
    assert found[2] == answers
    assert gpu.places == {KIND}
    assert not gpu.rounded


def test_peers_train_and_unlearn_adapters_on_a_gpu(monkeypatch):
    model, _ = adapted()
    peers, config = (
        peers_of(model, [range(4), range(4, 6)]),
        SimulationConfig.plain(rounds=1),
    )
    protocol = AtPeer(method="npo", budget=ONE_STEP)

    def unlearned(config):
        run = simulate("complete", peers, model, config)
        return unlearn(run, ForgetRequest.samples(0, [0, 1]), protocol).state.params

    expected = unlearned(config)
    with Counting().as_gpu(monkeypatch) as gpu:
        found = unlearned(replace(config, device="cuda"))
    torch.testing.assert_close(found, expected, **CLOSE)
    assert gpu.places == {KIND}
