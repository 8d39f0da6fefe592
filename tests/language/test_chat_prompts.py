"""In every template, a prompt has its question and equals that of transformers."""

import copy
from dataclasses import replace

import numpy as np
import pytest
import torch
from library_models import LAST_TURN, OPENING, TURNS, llama, tf, visual_parts
from small_language import whole

from dfl_unlearn.errors import DflUnlearnError, InvalidArgumentError
from dfl_unlearn.language import (
    LanguageModel,
    QAPair,
    VisualQA,
    load_network,
    load_visual_network,
)
from dfl_unlearn.language.multimodal.data import VisualEncoder
from dfl_unlearn.language.texts import ChatPair, Encoder, PromptTemplate

TEXT = QAPair(question="Where is Alda?", answer="In Quito.")
BRIEF = "Be brief."
THINKING = "{% if add_generation_prompt %}<think>{% endif %}"
WHEN_ASKED = "{% if add_generation_prompt %}Reply now. {% endif %}"
DEFAULT = "{% if messages[0].role != 'system' %}[system]Help.{{ eos_token }}{% endif %}"
ANSWER = "In Quito.</s>"
TEMPLATES = {  # the template, and the target after its prompt
    "turns": (TURNS + OPENING, ANSWER),
    "default system": (DEFAULT + TURNS + OPENING, ANSWER),
    "think block": (TURNS + OPENING + THINKING, ANSWER),
    "system in the last turn": (LAST_TURN, " " + ANSWER),
    "last turn and think block": (LAST_TURN + THINKING, " " + ANSWER),
    "preamble for generation": (WHEN_ASKED + TURNS + OPENING, ANSWER),
}


def library_prompt(renderer, system, question, wrap=str):
    turns = {"system": system and wrap(system), "user": question}
    chat = [{"role": role, "content": x} for role, x in turns.items() if x]
    return renderer.apply_chat_template(
        chat, add_generation_prompt=True, tokenize=False
    )


@pytest.mark.parametrize("system", [None, BRIEF])
@pytest.mark.parametrize("name", TEMPLATES)
def test_training_generation_and_export_share_the_prompt(name, system, tmp_path):
    template, target = TEMPLATES[name]
    network, tokenizer = llama(template)
    prompt = library_prompt(tokenizer, system, TEXT.question).removesuffix("<think>")
    expected = tokenizer([prompt, target], add_special_tokens=False).input_ids
    encoder = Encoder(tokenizer, system=system)
    assert list(encoder.pair(TEXT)) == expected
    for question in (TEXT, TEXT.question):
        assert encoder.asked([question]).ids.tolist() == expected[:1]
    if system:
        own = ChatPair(question=TEXT.question, answer=TEXT.answer, system=system)
        assert list(Encoder(tokenizer).pair(own)) == expected

    model = LanguageModel(network, encoder, [TEXT])
    labels = torch.tensor([[-100] * len(expected[0]) + expected[1]])
    loss = network(torch.tensor([expected[0] + expected[1]]), labels=labels).loss
    ours = model.predict(model.start, model.rows([0]).inputs)
    assert ours.item() == pytest.approx(loss.item(), abs=1e-5)

    saved = load_network(model.save(model.start, tmp_path))[1]
    assert list(saved.pair(TEXT)) == expected
    for question in ("Who?", "And where did she go after that?"):
        exported = library_prompt(saved.tokenizer, None, question)
        assert exported == prompt.replace(TEXT.question, question)


@pytest.mark.parametrize("name", TEMPLATES)
def test_an_empty_system_message_leaves_the_question(name):
    template, target = TEMPLATES[name]
    _, bare = llama(template.removeprefix(DEFAULT))
    prompt = library_prompt(bare, None, TEXT.question).removesuffix("<think>")
    encoder = Encoder(llama(template)[1], system="")
    assert list(encoder.pair(TEXT)) == [encoder.tokens(x) for x in (prompt, target)]
    bare.chat_template = encoder.as_chat_template()
    assert library_prompt(bare, None, TEXT.question) == prompt


def test_an_export_cuts_whole_tokens_and_only_an_open_think_block():
    _, tokenizer = llama(
        TURNS.replace("]", "]{{ '</think>' if m.role == 'assistant' }}")
        + OPENING
        + "{{ '<think>' if add_generation_prompt and not quick }}"
    )
    tokenizer.add_tokens(["<think>", "</think>"])
    chat = [{"role": "user", "content": "Who?"}]
    options = {"add_generation_prompt": True, "tokenize": False}
    expected = tokenizer.apply_chat_template(chat, quick=True, **options)
    tokenizer.chat_template = Encoder(tokenizer).as_chat_template()
    for quick in (False, True):
        assert tokenizer.apply_chat_template(chat, quick=quick, **options) == expected


def test_a_template_without_the_question_is_refused():
    network, tokenizer = llama(TURNS.replace("m.content", "m.value") + OPENING)
    model = LanguageModel(network, Encoder(tokenizer), [TEXT])
    for use in (model.predict, lambda params, _: model.generate(params, ["Who?"])):
        with pytest.raises(InvalidArgumentError, match="chat_template: must put"):
            use(model.start, model.rows([0]).inputs)


PARTS = (
    "{% for part in m.content %}"
    "{{ '<image>' if part.type == 'image' else part.text }}{% endfor %}"
)


def saved_visual_model(tower, template, folder):
    tokenizer = copy.deepcopy(whole().encoder.tokenizer)
    tokenizer.add_tokens(["<image>", "<global-img>"], special_tokens=True)
    network, processor = visual_parts(tower, tokenizer)
    processor.chat_template = template.replace("{{ m.content }}", PARTS).replace(
        "messages[0].content", "messages[0].content[0].text"
    )
    for part in (network, processor):
        part.save_pretrained(folder)
    return processor


@pytest.mark.long
@pytest.mark.parametrize("system", [None, BRIEF])
@pytest.mark.parametrize(
    ("tower", "name"), [("clip", "last turn and think block"), ("idefics3", "turns")]
)
def test_a_picture_has_the_prompt_of_its_processor(tower, name, system, tmp_path):
    template, target = TEMPLATES[name]
    processor = saved_visual_model(tower, template, tmp_path / "base")
    picture = np.full((32, 32, 3), 99, np.uint8)
    text = VisualQA(question=TEXT.question, answer=TEXT.answer, picture=picture)

    def parts(words):
        return [{"type": "text", "text": words}]

    question = [{"type": "image"}, *parts(TEXT.question)]
    prompt = library_prompt(processor, system, question, parts).removesuffix("<think>")
    tile = {"do_image_splitting": False} if tower == "idefics3" else {}
    expected = processor(text=[prompt], images=[picture], **tile)["input_ids"]
    network, encoder = load_visual_network(tmp_path / "base")
    encoder = replace(encoder, system=system)
    target = target.replace("</s>", encoder.tokenizer.eos_token)
    assert encoder.pair(text) == (expected[0], encoder.tokens(target))
    assert encoder.asked([text]).ids.tolist() == expected
    model = LanguageModel(network, encoder)
    saved = tf.AutoProcessor.from_pretrained(model.save(model.start, tmp_path / "out"))
    assert library_prompt(saved, None, question) == prompt


def test_a_stated_template_keeps_the_system_message_before_a_picture(tmp_path):
    saved_visual_model("idefics3", TURNS, tmp_path)
    _, encoder = load_visual_network(tmp_path, PromptTemplate(user="Q: "))
    encoder = replace(encoder, system=BRIEF)
    picture = np.zeros((1, 1, 3), np.uint8)
    text = VisualQA(question=TEXT.question, answer=TEXT.answer, picture=picture)
    now, earlier = (
        encoder.tokenizer.decode(each.pair(text)[0], skip_special_tokens=True)
        for each in (encoder, replace(encoder, _rule="literal-inputs"))
    )
    assert now == f"{BRIEF}\n{earlier}"
    assert encoder._differs_from_literal


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("tokenizer", "gpt2"),
        ("template", "{question}"),
        ("template", None),
        ("longest", 0),
        ("longest", 64.0),
        ("system", ["Be brief."]),
        ("image_tokens", 0),
        ("image_token", "<image>"),
        ("size", (32, 32)),
    ],
)
def test_a_wrong_argument_is_refused_by_name(name, value):
    with pytest.raises(DflUnlearnError, match=f"^{name}: must be"):
        VisualEncoder(**{"tokenizer": tf.ByT5Tokenizer(), name: value})


def test_arguments_that_work_are_accepted():
    _, tokenizer = llama()
    expected = Encoder(tokenizer).pair(TEXT)
    assert Encoder(tokenizer, None, np.int64(99), np.True_).pair(TEXT) == expected
    with pytest.raises(TypeError, match="chat: must be"):
        Encoder(tokenizer, chat="no")
    with pytest.raises(InvalidArgumentError, match="without a chat template"):
        Encoder(tf.ByT5Tokenizer(), chat=True).pair(TEXT)
