"""Language and vision-language methods go through the calls of every protocol."""

import json
import runpy
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from small_language import TEXTS, adapted, picture_peers, text_peers, whole

from dfl_unlearn import (
    AtPeer,
    ForgetRequest,
    benchmark,
    commit_outcome,
    compare,
    evaluate,
    language,
    load_run,
    simulate,
    unlearn,
)
from dfl_unlearn._core.picture_text import encode_picture
from dfl_unlearn.errors import (
    InvalidArgumentError,
    MissingInputError,
    StoreCorruptError,
    UnsupportedRequestError,
)
from dfl_unlearn.language import (
    Document,
    LoraModel,
    Lune,
    Npo,
    ScopeAware,
    Siu,
    TextSteps,
    peers_of,
)
from dfl_unlearn.language.forget import forget
from dfl_unlearn.language.metrics import mean_losses
from dfl_unlearn.language.multimodal.tiny import concepts
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.methods.dual_optim import DualOptim
from dfl_unlearn.unlearning.protocol_json import form_of, protocol_of
from dfl_unlearn.unlearning.single_model.interface import methods
from dfl_unlearn.unlearning.single_model.optimizers import LocalOptimizer

pytestmark = pytest.mark.long

REQUEST = ForgetRequest.samples(0, [0, 1])
SHORT = TextSteps(count=2)
SIU = Siu(concept=concepts()[0], others=concepts()[1:3], steps=SHORT)


def test_every_public_name_can_be_imported():
    assert [getattr(language, x).__name__ for x in language.__all__] == language.__all__


def test_the_test_set_is_the_texts_of_no_peer():
    assert text_peers()[0].test.inputs.flatten().tolist() == [9, 10, 11]


@pytest.mark.usefixtures("short_answers")
@pytest.mark.parametrize(
    ("peers", "held_out"), [(text_peers, True), (picture_peers, False)]
)
def test_only_held_out_texts_give_test_columns(peers, held_out):
    run = simulate("path", *peers(), rounds=1)
    assert ("on training texts" in " ".join(str(run).split())) != held_out
    table = compare(run, REQUEST, "retrain").to_text()
    assert ("held-out" in table, "MIA AUC" in table) == (held_out, held_out)
    assert "forgotten facts at owner" in table


def test_a_run_stored_with_all_texts_as_tests_opens_without_test_scores(tmp_path):
    data, model = text_peers()
    stored = replace(data, test=model.rows(range(12)))
    simulate("path", stored, model, rounds=1, folder=tmp_path)
    manifest = json.loads((place := tmp_path / "manifest.json").read_text())
    place.write_text(json.dumps(manifest | {"format": 4, "keyed": True}))
    other = peers_of(model, [range(4), range(4, 7), range(8, 10)])
    with pytest.raises(StoreCorruptError, match="fingerprint"):
        load_run(tmp_path, data=other, model=model)
    outcome = unlearn(load_run(tmp_path, data=data, model=model), REQUEST, "retrain")
    assert "test loss" not in str(outcome)
    with pytest.raises(MissingInputError, match="test: "):
        evaluate(outcome, "test-loss")
    commit_outcome(outcome)
    assert load_run(tmp_path, data=data, model=model).requests == 1


def test_facts_are_counted_at_the_owner_and_at_the_other_peers(monkeypatch):
    data, model = text_peers()
    texts = [replace(TEXTS[0], value=""), *TEXTS[1:8], Document(text="A."), *TEXTS[9:]]
    run = simulate("path", data, model.on(texts), rounds=3)
    known = [{2, 3}, {0, 1, 2, 3, 4, 5}, {1, 7}]

    def generate(self, params, pairs, most_tokens):
        peers = [i for i in range(3) if params.equal(run.state.params[i])]
        given = [texts[k] for i in peers for k in known[i]]
        return [pair.answer.upper() if pair in given else "No." for pair in pairs]

    monkeypatch.setattr(LoraModel, "generate", generate)
    frame = compare(run, REQUEST, "retrain", metrics="contains").to_frame()
    expected = {
        "contains": (0 + 1 + 1 / 2) / 3,
        "contains-owner": 0,
        "contains-others": (1 + 1 / 2) / 2,
        "retain-contains-owner": 2 / 6,
        "retain-contains-others": (4 / 6 + 1 / 6) / 2,
    }
    assert frame.loc["before", list(expected)].to_dict() == pytest.approx(expected)
    assert not frame.loc["retrain", list(expected)].any()


@pytest.mark.matrix(cover=())
@pytest.mark.parametrize(
    ("peers", "method"),
    [
        (text_peers, Lune(steps=SHORT, retain_weight=1.0)),
        (text_peers, DualOptim(base=Npo(steps=SHORT))),
        (picture_peers, Siu(steps=SHORT)),
    ],
)
def test_requests_and_erasures_follow_each_other(peers, method, tmp_path):
    data, model = peers()
    run = simulate("path", data, model, rounds=2, folder=tmp_path)
    for request in (REQUEST, ForgetRequest.whole_peer(1)):
        outcome = unlearn(run, request, method)
        assert (outcome.state.params != run.state.params).any(dim=1).all()
        commit_outcome(outcome).erase()
        run = load_run(tmp_path, data=data, model=model)
        assert run.state.params.equal(outcome.state.params)
    assert run.data.keep.sum() == len(data.store) - 5


def test_siu_is_stored_with_its_images():
    protocol = AtPeer(method=SIU)
    read = protocol_of(json.loads(json.dumps(form_of(protocol))))
    assert np.array_equal(read.method.concept.picture, SIU.concept.picture)
    run = simulate("path", *picture_peers(), rounds=1)
    first, second = (unlearn(run, REQUEST, each) for each in (protocol, read))
    assert first.state.params.equal(second.state.params)
    assert "array" not in str(first)


@pytest.mark.parametrize("text", ["cat.png", "rgb:2x2:AAAA", "rgb:1x1:!!!!", 3])
def test_a_damaged_image_is_rejected(text):
    with pytest.raises(InvalidArgumentError, match="picture: must be uint8"):
        replace(SIU.concept, picture=text)


def test_erasure_removes_the_image_and_name_that_siu_was_given(tmp_path):
    data, model = picture_peers()
    protocol = AtPeer(method=SIU)
    table = benchmark(
        "path",
        data,
        model,
        request=REQUEST,
        protocols=[protocol],
        rounds=1,
        seeds=[0],
        folder=tmp_path,
    )
    assert "contains-others" in table.to_frame().to_csv()
    folder = next(tmp_path.rglob("outcomes")).parent
    run = load_run(folder, data=data, model=model)
    run = commit_outcome(unlearn(run, REQUEST, protocol))
    traces = encode_picture(SIU.concept.picture)[:60].encode(), b"Zorblax"

    def files_with_traces():
        files = (file for file in folder.rglob("*") if file.is_file())
        return {f.name for f in files if any(x in f.read_bytes() for x in traces)}

    assert {"config.toml", "outcome.json"} <= files_with_traces()
    run.erase()
    assert files_with_traces() == set()


def test_siu_without_a_concept_teaches_the_alias_for_the_forgotten_images():
    _, model = picture_peers()
    renamed = [replace(x, answer="The picture shows Jamond.") for x in model.texts[:2]]
    start = model.init(RngTree(0))
    after = forget(model, start, [0, 1], "siu").params
    other = forget(model, start, [0, 1], Siu(alias="Velkor")).params
    assert (
        mean_losses(model, after, renamed) < mean_losses(model, other, renamed)
    ).all()


@pytest.mark.parametrize("name", ["npo", "kl-min", "rmu"])
def test_two_small_sgd_optimizers_follow_the_joint_loss(name):
    model, params = adapted()
    sgd = LocalOptimizer(learning_rate=1e-3)
    base = methods.build(name, steps=TextSteps(count=2, optimizer=sgd, clip_norm=1e9))
    dual = DualOptim(base=base, forget_optimizer=sgd, retain_optimizer=sgd)
    joint, split = (
        forget(model, params, [0, 1], x, retain=[2, 3]) for x in (base, dual)
    )
    assert torch.dist(joint.params, split.params) < 0.02 * torch.dist(
        joint.params, params
    )
    assert split.cost.sample_gradients == joint.cost.sample_gradients == 8


def test_scope_aware_refuses_an_owner_without_a_retain_set():
    run = simulate("path", *text_peers(), rounds=1)
    with pytest.raises(UnsupportedRequestError, match="retain"):
        unlearn(run, ForgetRequest.whole_peer(1), ScopeAware())


@pytest.mark.slow
def test_the_recipe_runs_with_a_small_model_in_place_of_the_hub(monkeypatch, capsys):
    small = whole().network(whole().start), whole().encoder
    monkeypatch.setattr(language, "load_network", lambda spec: small)
    examples = Path(__file__).parents[2] / "examples"
    runpy.run_path(str(examples / "pretrained_questions_and_answers.py"))
    table = capsys.readouterr().out
    assert "\n  lune  " in table
    assert "forgotten facts at others" in table
