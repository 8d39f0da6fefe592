"""Idefics3 models, on a tiny random configuration that is loaded from a folder."""

import copy
import json
import shutil
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from dfl_unlearn import ForgetRequest, LocalSteps, SimulationConfig, simulate, unlearn
from dfl_unlearn.language import peers_of
from dfl_unlearn.language.metrics import mean_losses

pytest.importorskip(
    "transformers", reason="needs transformers: pip install '.[language]'"
)
pytest.importorskip("peft", reason="needs peft: pip install '.[language]'")

import transformers

from dfl_unlearn.errors import (
    InputFileError,
    InvalidArgumentError,
    UnsupportedModelError,
)
from dfl_unlearn.language.forget import forget
from dfl_unlearn.language.models import LanguageModel, LoraModel, ModelSpec
from dfl_unlearn.language.multimodal import idefics3
from dfl_unlearn.language.multimodal.data import VisualQA
from dfl_unlearn.language.multimodal.loading import load_visual_network
from dfl_unlearn.language.multimodal.siu import Siu
from dfl_unlearn.language.multimodal.tiny import concepts, draw, naming
from dfl_unlearn.language.tiny import tokenizer
from dfl_unlearn.language.training.shared_loop import TextSteps
from dfl_unlearn.models.modules.initialization import use_as_global_rng
from dfl_unlearn.rng import RngTree

WHO, *OTHERS = concepts()
TEXTS = [naming(0, 0), naming(1, 0), WHO.facts[0]]
METHOD = Siu(
    concept=WHO,
    others=(OTHERS[0],),
    steps=TextSteps(count=2),
    questions=("What is this?",),
    retain_pictures=True,
)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    tokens = copy.deepcopy(tokenizer(tuple(TEXTS)))
    tokens.add_tokens(["<global-img>"], special_tokens=True)
    images = transformers.Idefics3ImageProcessor(
        max_image_size={"longest_edge": 32}, image_mean=[0.4, 0.5, 0.6]
    )
    processor = transformers.Idefics3Processor(images, tokens, image_seq_len=4)
    sizes = {
        "hidden_size": 16,
        "intermediate_size": 32,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
    }
    config = transformers.Idefics3Config(
        vision_config={**sizes, "image_size": 32, "patch_size": 8},
        text_config={**sizes, "model_type": "llama", "vocab_size": len(tokens)},
        image_token_id=processor.image_token_id,
        scale_factor=2,
        pad_token_id=0,
    )
    with use_as_global_rng(torch.Generator().manual_seed(0)):
        network = transformers.Idefics3ForConditionalGeneration(config)
    place = tmp_path_factory.mktemp("idefics3")
    network.save_pretrained(place)
    processor.save_pretrained(place)
    return place


@pytest.fixture(scope="module")
def loaded(folder):
    return load_visual_network(ModelSpec(name=str(folder)))


def logits(model, params, texts=TEXTS):
    return model.logits(model.named(params), model.encoder.encode(texts))


def tower_inputs(model):
    """Return a list that grows by one entry for each image that the tower encodes."""
    seen = []
    for name, part in model.network(model.start).named_modules():
        if name.endswith("vision_model.embeddings.patch_embedding"):
            part.register_forward_hook(lambda _, given, __: seen.extend(given[0]))
    return seen


def test_tokens_and_pixels_are_those_of_the_processor(loaded):
    _, encoder = loaded
    text = naming(2, 1)
    turns = (
        f"{encoder.tokenizer.bos_token}User:<image>{text.question}<end_of_utterance>\n"
        f"Assistant: {text.answer}<end_of_utterance>"
    )
    wanted = encoder.processor(
        text=turns,
        images=[text.picture],
        do_image_splitting=False,
        add_special_tokens=False,
        return_tensors="pt",
    )
    batch = encoder.encode([text])
    assert batch.ids.tolist() == wanted["input_ids"].tolist()
    torch.testing.assert_close(batch.pixels, wanted["pixel_values"])
    wide = replace(text, picture=np.zeros((20, 50, 3), np.uint8))
    assert encoder.encode([text, wide]).pixels.shape == (2, 1, 3, 32, 32)


def test_siu_encodes_each_image_once_and_adapts_the_text_model_only(loaded):
    model = LoraModel(*loaded, TEXTS, rank=2)
    assert all("text_model" in name for name in model.segments)
    seen, start = tower_inputs(model), model.init(RngTree(0))
    done = forget(model, start, [0], METHOD)
    assert len(seen) == 2
    assert not torch.equal(done.params, start)
    assert torch.equal(forget(model, start, [0], METHOD).params, done.params)
    assert len(seen) == 2


def test_cached_features_are_the_plain_ones_and_the_oldest_is_dropped(
    loaded, monkeypatch
):
    monkeypatch.setattr(idefics3, "_CACHED_IMAGES", 2)
    network, encoder = loaded
    model = LoraModel(network, encoder, rank=2)
    seen = tower_inputs(model)
    wanted = network(**encoder.encode(TEXTS).inputs(model.start)).logits[:, :-1]
    for _ in range(2):
        torch.testing.assert_close(logits(model, model.start), wanted)
    for number, encoded in ((0, 2), (2, 3), (0, 3), (1, 4)):
        model.generate(model.start, [naming(number, 0)], most_tokens=1)
        assert len(seen) == encoded


def test_a_trainable_tower_gets_gradients_and_shares_no_features(loaded):
    adapted = LoraModel(*loaded, rank=2)
    old = logits(adapted, adapted.start)
    whole = LanguageModel(*loaded)
    params = (2 * whole.start).requires_grad_()
    new = logits(whole, params)
    (slope,) = torch.autograd.grad(new.square().sum(), params)
    assert whole.named(slope)[next(n for n in whole.segments if "vision" in n)].any()
    later = LoraModel(whole.network(params.detach()), whole.encoder, rank=2)
    torch.testing.assert_close(logits(later, later.start), new)
    assert torch.equal(logits(adapted, adapted.start), old)


def test_a_saved_model_has_its_processor_and_the_same_logits(loaded, tmp_path):
    model = LoraModel(*loaded, TEXTS, rank=2)
    params = model.init(RngTree(0)) + 0.1
    wanted = logits(model, params)
    place = model.save(params, tmp_path / "saved")
    processor = transformers.AutoProcessor.from_pretrained(place)
    assert list(processor.image_processor.image_mean) == [0.4, 0.5, 0.6]
    again = LanguageModel(*load_visual_network(ModelSpec(name=str(place))))
    torch.testing.assert_close(logits(again, again.start), wanted)


def test_bfloat16_weights_without_a_processor_unlearn_and_answer(folder, tmp_path):
    ignore = shutil.ignore_patterns("*processor*")
    bare = shutil.copytree(folder, tmp_path / "bare", ignore=ignore)
    spec = ModelSpec(name=str(bare), dtype="bfloat16")
    model = LoraModel(*load_visual_network(spec), TEXTS, rank=2)
    done = forget(model, model.init(RngTree(0)), [0], METHOD)
    assert done.params.isfinite().all()
    assert len(model.generate(done.params, TEXTS[:2], most_tokens=2)) == 2


def test_every_part_is_read_at_the_revision(folder, monkeypatch):
    asked = {}
    for name in ("Config", "Processor", "Tokenizer", "ModelForImageTextToText"):
        kind = getattr(transformers, f"Auto{name}")

        def read(place, *, name=name, plain=kind.from_pretrained, **given):
            if place == "owner/model":
                asked[name] = given.pop("revision")
            return plain(folder, **given)

        monkeypatch.setattr(kind, "from_pretrained", read)
    load_visual_network(ModelSpec(source="hub", name="owner/model", revision="v2"))
    assert list(asked.values()) == ["v2"] * 4


@pytest.mark.parametrize(
    ("config", "error", "message"),
    [
        ({"model_type": "paligemma"}, UnsupportedModelError, "'paligemma'.*SmolVLM"),
        ({"model_type": "llama"}, UnsupportedModelError, "'llama'.*load_network"),
        ({"model_type": "unheard-of"}, InputFileError, "unheard-of.*SmolVLM"),
    ],
)
def test_another_model_is_refused_with_a_remedy(config, error, message, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(config))
    with pytest.raises(error, match=message):
        load_visual_network(ModelSpec(name=str(tmp_path)))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"question": "<image> Who?"}, "texts: must not contain <image>"),
        ({"answer": "<image>", "picture": None}, "texts: must not contain <image>"),
        ({"picture": draw(0, 0) / 255}, "picture: must be uint8 .* got float64"),
        ({"picture": draw(0, 0)[..., 0]}, r"picture: .* of shape \(32, 32\)"),
    ],
)
def test_a_text_that_the_model_cannot_read_is_named(loaded, change, message):
    text = VisualQA(question="Who?", answer="Me.", picture=draw(0, 0))
    with pytest.raises(InvalidArgumentError, match=message):
        loaded[1].encode([text, replace(text, **change)])


@pytest.mark.parametrize("kind", [LanguageModel, LoraModel])
def test_peers_train_retrain_and_answer_as_in_plain_transformers(folder, kind):
    import peft

    texts = [naming(k, k) for k in range(5)]
    plain = transformers.AutoModelForImageTextToText.from_pretrained(folder)
    processor = transformers.AutoProcessor.from_pretrained(folder)
    model = kind(*load_visual_network(folder), texts)
    if kind is LoraModel:
        adapter = peft.LoraConfig(r=8, target_modules=".*text_model.*_proj")
        plain = peft.get_peft_model(plain, adapter)
    weights = [p for p in plain.eval().parameters() if p.requires_grad]
    start = (
        model.init(RngTree(0)) if kind is LoraModel else parameters_to_vector(weights)
    )

    def inputs(text, answer=""):
        return processor(
            text=f"{processor.tokenizer.bos_token}User:<image>{text.question}"
            f"<end_of_utterance>\nAssistant:{answer}",
            images=[text.picture],
            do_image_splitting=False,
            add_special_tokens=False,
            return_tensors="pt",
        )

    def loss(text):
        whole = inputs(text, f" {text.answer}<end_of_utterance>")
        labels = whole.input_ids.clone()
        labels[:, : inputs(text).input_ids.shape[1]] = -100
        return plain(**whole, labels=labels).loss

    config = SimulationConfig.plain(
        rounds=2, local=LocalSteps(batch_size=None, learning_rate=1)
    )
    run = simulate("path", peers_of(model, [[3, 0, 1], [2]]), model, config)
    retrained = unlearn(run, ForgetRequest.samples(0, [0, 2]), "retrain")
    for result, shares in ((run, [[3, 0, 1], [2]]), (retrained, [[0], [2]])):
        params = start.detach()
        for _ in range(2):
            vector_to_parameters(params, weights)
            mean = sum(loss(texts[k]) / len(own) / 2 for own in shares for k in own)
            gradients = torch.autograd.grad(mean, weights)
            params = params - torch.cat([each.flatten() for each in gradients])
        assert (result.state.params[0] - params).norm() < 1e-4 * (params - start).norm()
    vector_to_parameters(params, weights)
    losses = [loss(text).item() for text in texts]
    np.testing.assert_allclose(mean_losses(model, params, texts), losses, rtol=1e-5)
    prompt = inputs(texts[1])
    tokens = plain.generate(**prompt, max_new_tokens=4)[0, prompt.input_ids.shape[1] :]
    answer = processor.decode(tokens, skip_special_tokens=True).strip()
    assert model.generate(params, texts, most_tokens=4)[1] == answer
