"""Our additions to LUNE: negatives from the base model, and cycles with training."""

from dataclasses import replace

import pytest
import torch
from small_language import TEXTS, adapted, text_peers

from dfl_unlearn import (
    AtPeer,
    ForgetRequest,
    LocalSteps,
    ProtocolContext,
    SimulationConfig,
    commit_outcome,
    load_run,
    simulate,
    unlearn,
)
from dfl_unlearn.errors import InvalidHyperparameterError, UnsupportedModelError
from dfl_unlearn.language import Document, LoraModel, Lune, TextSteps, peers_of
from dfl_unlearn.language.forget import forget
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.protocol_json import form_of, protocol_of
from dfl_unlearn.unlearning.single_model.optimizers import LocalOptimizer

pytestmark = pytest.mark.long

ONE_STEP = Lune(steps=TextSteps(count=1), answers="base")
REQUEST = ForgetRequest.samples(0, [0, 1])
CONFIG = SimulationConfig.plain(
    rounds=3, local=LocalSteps(batch_size=None, optimizer="adam", learning_rate=0.02)
)


def sgd(count):
    return TextSteps(count=count, optimizer=LocalOptimizer(learning_rate=0.5))


def test_the_loss_is_the_divergence_from_the_model_without_its_adapter():
    model, params = adapted()
    texts = [replace(TEXTS[0], negatives=()), Document(text="Alda writes satire.")]
    model, params = model.on(texts), 20 * params
    network, terms = model.network(params), []
    for text in texts:
        prompt, answer = model.encoder.pair(text)
        ids = torch.tensor([prompt + answer])
        with torch.no_grad():
            now = network(ids).logits[0].log_softmax(-1)
            with network.disable_adapter():
                base = network(ids).logits[0].log_softmax(-1)
        terms.append((base.exp() * (base - now)).sum(-1)[len(prompt) - 1 : -1])
    done = forget(model, params, [0, 1], ONE_STEP)
    expected = float(torch.cat(terms).mean())
    assert done.trace["loss"][0] == pytest.approx(expected, rel=1e-3)
    assert done.cost.sample_gradients == 2


def test_a_base_model_that_knows_the_texts_is_refused():
    model, params = adapted()
    with pytest.raises(UnsupportedModelError, match="got the model's start"):
        forget(model, model.init(RngTree(3)), [0], ONE_STEP)
    knowing = LoraModel(
        model.network(params), model.encoder, TEXTS, rank=4, saw="these_data"
    )
    with pytest.raises(UnsupportedModelError, match="got saw='these_data'"):
        forget(knowing, 2 * knowing.start, [0], ONE_STEP)


@pytest.mark.parametrize(
    ("request_", "forgotten"),
    [
        (REQUEST, {0: [0, 1]}),
        (ForgetRequest.records(["gone"]), {0: [0, 1], 1: [5]}),
    ],
)
def test_cycles_alternate_parts_of_the_steps_with_training(request_, forgotten):
    ids = ["gone" if k in (0, 1, 5) else f"t{k}" for k in range(len(TEXTS))]
    texts = [replace(x, id=name) for x, name in zip(TEXTS, ids, strict=True)]
    model = adapted()[0].on(texts)
    data = peers_of(model, [range(4), range(4, 7), range(7, 9)])
    # Momentum carries state over the cycles too, but Adam would amplify rounding.
    local = LocalSteps(batch_size=None, learning_rate=0.5, momentum=0.9)
    run = simulate("path", data, model, replace(CONFIG, local=local))
    method = Lune(steps=sgd(5), answers="base")
    protocol = AtPeer.for_network(method, cycles=3, gossip_rounds=2)
    outcome = unlearn(run, request_, protocol)

    # Full batches, so that no result depends on a random stream.
    peers = ProtocolContext(protocol, run, run.resolved(request_))
    total = sum(map(len, forgotten.values()))
    for count in (2, 2, 1):
        models, part = peers.models, replace(method, steps=sgd(count))
        changes = [
            len(texts) * (forget(model, models[u], texts, part).params - models[u])
            for u, texts in forgotten.items()
        ]
        peers.adopt(models + sum(changes) / total)
        peers.train(2)
    once = unlearn(run, request_, replace(protocol, cycles=1, gossip_rounds=6))
    apart = torch.dist(once.state.params, peers.models)
    assert torch.dist(outcome.state.params, peers.models) < 0.001 * apart
    assert outcome.cost.rounds == 6
    assert outcome.cost.sample_gradients == once.cost.sample_gradients
    extra = outcome.cost.messages - once.cost.messages
    assert extra == 2 * (2 if len(forgotten) == 1 else 4)  # on a path of three
    assert len(outcome.trace["loss"]) == 5


def test_both_additions_are_marked_as_ours_and_stored(tmp_path):
    data, model = text_peers()
    run = simulate("path", data, model, CONFIG, folder=tmp_path)
    protocol = AtPeer.for_network("lune", steps=sgd(2), answers="base", cycles=2)
    outcome = unlearn(run, REQUEST, protocol)
    (note,) = (x for x in outcome.notes if x.startswith("deviations from the publ"))
    assert "base model's predictions" in note
    assert "after each of 2 parts" in note
    assert protocol_of(form_of(protocol)) == protocol
    commit_outcome(outcome)
    stored = load_run(tmp_path, data=data, model=model)
    assert stored.state.params.equal(outcome.state.params)


def test_the_name_keeps_its_stored_settings():
    form = form_of(AtPeer.for_network("lune"))
    assert "cycles" not in form
    assert form["method"]["answers"] == "counterfactual"


@pytest.mark.parametrize(
    ("method", "options", "message"),
    [
        ("lune", {"cycles": 21}, "at most the method's 20 steps, got 21"),
        ("lune", {"cycles": 0}, "cycles: must be"),
        ("npo", {"cycles": 2}, "must be 1 for npo, got 2"),
        ("lune", {"cycles": 2, "reentry": "delta", "gossip_rounds": 0}, "mean_delta"),
    ],
)
def test_cycles_that_cannot_run_are_refused(method, options, message):
    with pytest.raises(InvalidHyperparameterError, match=message):
        AtPeer.for_network(method, **options)
