"""Losses, answers and exports equal those of transformers and peft."""

import copy
import json
from dataclasses import replace

import numpy as np
import pytest
import torch
from library_models import CHAT, llama, peft, visual_parts
from sklearn.datasets import load_sample_image

import dfl_unlearn as dfl
from dfl_unlearn.errors import DataMismatchError, InvalidArgumentError
from dfl_unlearn.language import (
    LanguageModel,
    LoraModel,
    ModelSpec,
    VisualQA,
    load_network,
    load_visual_network,
    peers_of,
    read_texts,
)
from dfl_unlearn.language.texts import Encoder, PromptTemplate
from dfl_unlearn.language.tiny import TinySpec, authors, untrained

TEXTS = authors(2)
REASONING = CHAT.replace("[assistant]", "[assistant]<think>")


@pytest.fixture(scope="module")
def blank():
    return untrained(TEXTS, TinySpec(width=32, layers=1))


def conversation(system, question, answer):
    turns = {"system": system, "user": question, "assistant": answer}
    return [{"role": role, "content": content} for role, content in turns.items()]


@torch.no_grad()
def assert_same_loss(network, encoder, text, inputs, prompt_length):
    labels = inputs["input_ids"].clone()
    labels[:, :prompt_length] = -100
    model = LanguageModel(network, encoder, [text])
    ours = model.predict(model.start, model.rows([0]).inputs)
    assert float(ours) == pytest.approx(
        float(network(**inputs, labels=labels).loss), abs=1e-4
    )


@pytest.mark.parametrize("template", [CHAT, REASONING], ids=["chat", "reasoning"])
def test_a_chat_has_the_loss_of_its_template(template, tmp_path):
    (network, tokenizer), text = llama(template), TEXTS[0]
    chat = conversation("Be brief.", text.question, text.answer)
    inputs = tokenizer.apply_chat_template(chat, return_tensors="pt")
    length = inputs["input_ids"].shape[1] - len(text.answer) - 1  # a token per byte
    encoder = Encoder(tokenizer, system="Be brief.")
    assert_same_loss(network, encoder, text, inputs, length)
    file = tmp_path / "chats.json"
    file.write_text(
        json.dumps(
            [{"messages": chat}, {"prompt": chat[:2], "completion": text.answer}]
        )
    )
    for record in read_texts(file):
        assert_same_loss(network, Encoder(tokenizer), record, inputs, length)
    exported = tokenizer.apply_chat_template(
        chat[1:2], chat_template=encoder.as_chat_template(), add_generation_prompt=True
    )
    assert exported["input_ids"] == inputs["input_ids"][0, :length].tolist()


def test_the_date_is_fixed_and_a_stated_template_wins():
    _, tokenizer = llama("{{ strftime_now('%Y') }}" + CHAT)
    encoder = replace(copy.deepcopy(Encoder(tokenizer)), longest=99)
    assert tokenizer.decode(encoder.prompt("Q")).startswith("2025[user]")
    assert "strftime_now" not in encoder.as_chat_template()
    assert tokenizer.decode(
        Encoder(tokenizer, PromptTemplate()).prompt("Q")
    ).startswith("User: Q")


@pytest.mark.parametrize("tower", ["clip", "siglip", "idefics3"])
def test_a_photograph_has_the_loss_of_its_processor(tower, blank, tmp_path):
    torch.manual_seed(0)
    tokenizer = copy.deepcopy(blank.encoder.tokenizer)
    tokenizer.add_tokens(["<image>", "<global-img>"], special_tokens=True)
    _, processor = parts = visual_parts(tower, tokenizer)
    for part in parts:
        part.save_pretrained(tmp_path)
    photo, system = load_sample_image("china.jpg").copy(), TEXTS[5].answer
    text = VisualQA(question=TEXTS[0].question, answer=TEXTS[0].answer, picture=photo)
    chat = conversation(
        *([{"type": "text", "text": x}] for x in (system, text.question, text.answer))
    )
    chat[1]["content"].insert(0, {"type": "image"})
    tile = {"do_image_splitting": False} if tower == "idefics3" else {}
    prompt, whole = (
        processor(
            text=processor.apply_chat_template(chat[:k], add_generation_prompt=k == 2),
            images=[photo],
            return_tensors="pt",
            **tile,
        )
        for k in (2, 3)
    )
    network, encoder = load_visual_network(tmp_path)
    encoder = replace(encoder, system=system)
    assert encoder.encode([text]).pixels.equal(whole["pixel_values"])
    assert_same_loss(network, encoder, text, whole, prompt["input_ids"].shape[1])


def test_greedy_answers_ignore_the_penalties_of_a_checkpoint(blank):
    network = copy.deepcopy(blank.network(blank.start))
    network.generation_config.update(
        repetition_penalty=5.0,
        no_repeat_ngram_size=1,
        suppress_tokens=list(range(5, 60)),
    )
    penalized = LanguageModel(network, blank.encoder)
    assert penalized.generate(blank.start, TEXTS) == blank.generate(blank.start, TEXTS)


@pytest.mark.filterwarnings("ignore:.*(tie_word_embeddings|save_embedding_layers)")
@pytest.mark.parametrize("target", ["v_proj", "lm_head", "embed_tokens"])
def test_an_adapter_keeps_its_shape_and_exports_the_same_losses(target, tmp_path):
    for part in llama(tie_word_embeddings=True):
        part.save_pretrained(tmp_path / "base")
    adapter = peft.LoraConfig(r=3, target_modules=[target], task_type="CAUSAL_LM")
    fresh = peft.get_peft_model(load_network(tmp_path / "base")[0], adapter)
    fresh.save_pretrained(tmp_path / "adapter")
    model = LoraModel(*load_network(tmp_path / "adapter"), TEXTS)
    assert (model.rank, model.size) == (3, fresh.get_nb_trainable_parameters()[0])
    params, texts = 0.3 * torch.randn(model.size), model.all_records().inputs
    saved = LanguageModel(*load_network(model.save(params, tmp_path / "out")), TEXTS)
    torch.testing.assert_close(
        saved.predict(saved.start, texts),
        model.predict(params, texts),
        atol=1e-4,
        rtol=0,
    )


def test_a_stored_run_keeps_its_prompt_and_its_bfloat16_start(tmp_path):
    for part in llama():
        part.save_pretrained(tmp_path / "base")
    network, own = load_network(
        ModelSpec(name=str(tmp_path / "base"), dtype="bfloat16")
    )
    model, other = (
        LanguageModel(network, Encoder(own.tokenizer, system=x), TEXTS) for x in "ab"
    )
    data, config = (
        peers_of(model, [[0, 1], [2, 3, 4]]),
        dfl.SimulationConfig.plain(rounds=1),
    )
    for name, trained in (("new", model), ("old", model.with_rules({"manual-inputs"}))):
        dfl.simulate("server", data, trained, config, folder=tmp_path / name)
        opened = dfl.load_run(tmp_path / name, data=data, model=model).model
        assert opened.encoder.uses_chat == (name == "new")
        assert opened.start.equal(model.start)
    with pytest.raises(DataMismatchError, match="the run's prompt"):
        dfl.load_run(tmp_path / "new", data=data, model=other)


@pytest.mark.parametrize("kind", [list, np.array, torch.tensor])
def test_a_mask_selects_the_marked_texts(blank, kind):
    masks = [kind([k in share for k in range(8)]) for share in ((2, 5), (3, 6, 7))]
    data = peers_of(blank, masks)
    assert data.store.inputs.flatten().tolist() == [2, 5, 3, 6, 7]
    assert data.test.inputs.flatten().tolist() == [0, 1, 4]
    with pytest.raises(InvalidArgumentError, match="mask of all 8"):
        blank.rows(masks[0][:3])
