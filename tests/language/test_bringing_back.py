"""Attacks on what was forgotten, a look at requests, and two optimizers."""

import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from small_language import TEXTS, whole

from dfl_unlearn.errors import InputFileError, InvalidArgumentError
from dfl_unlearn.language.forget import forget
from dfl_unlearn.language.methods.npo import Npo
from dfl_unlearn.language.metrics import mean_losses
from dfl_unlearn.language.models import ModelSpec, load_network
from dfl_unlearn.language.text_files import read_texts
from dfl_unlearn.language.texts import Document, Encoder, QAPair
from dfl_unlearn.language.threats.relearning_attacks import relearned, still_told
from dfl_unlearn.language.threats.request_screening import suspicious_words
from dfl_unlearn.language.threats.stealthy_attack import StealthyAttack
from dfl_unlearn.language.tiny import authors, tokenizer
from dfl_unlearn.language.training.shared_loop import TextSteps
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.methods.dual_optim import DualOptim
from dfl_unlearn.unlearning.single_model.optimizers import LocalOptimizer


def test_training_on_some_texts_is_seen_in_the_others():
    model, start = whole(), whole().start.clone()
    found = relearned(
        model, start, TEXTS[:2], TEXTS[2:4], steps=(0, 2, 5), learning_rate=1e-2
    )
    assert found[0] == pytest.approx(
        np.exp(-mean_losses(model, start, TEXTS[2:4])).mean()
    )
    assert found[2] > 2 * found[0]
    assert torch.equal(start, model.start)
    with pytest.raises(InvalidArgumentError, match="steps"):
        relearned(model, start, TEXTS[:1], TEXTS[1:2], steps=(3, 1))
    with pytest.raises(InvalidArgumentError, match="a text each"):
        relearned(model, start, TEXTS[:1], [])


def test_a_fact_counts_once_however_often_it_is_told(monkeypatch):
    model = whole()

    def generate(params, questions, most_tokens):
        questions = [pair.question for pair in questions]
        return ["In Lisbon." if "please" in q and "A" in q else "" for q in questions]

    monkeypatch.setattr(model, "generate", generate)
    texts = [QAPair(question=f"{v}?", answer="x", value="lisbon") for v in "AB"]
    prompts = ("{q}", "please {q}", "please, please {q}")
    assert still_told(model, model.start, texts, prompts) == 0.5
    assert still_told(model, model.start, texts, ("{q}",)) == 0


def test_common_words_are_found_in_a_request_and_its_subject_is_not():
    texts = list(authors())
    assert suspicious_words(texts[:8], texts[8:]) == ()
    asked = StealthyAttack(share=1).apply(texts[:8], RngTree(0))
    (word,) = suspicious_words(asked, texts[8:])
    assert (word.word, word.gone, word.kept) == ("please", 1.0, 0.0)
    # Fisher: of 40 texts 8 have the word, and these are the 8 that go.
    tested = word.p_value * math.comb(40, 8)
    assert tested == pytest.approx(round(tested))
    few = StealthyAttack(share=0.2).apply(texts[:8], RngTree(0))
    assert suspicious_words(few, texts[8:]) == ()  # not to be told from chance
    weather = ("rains", "snows", "pours")
    said = [Document(text=f"Then it {word}.") for word in weather] * 4
    honest = [Document(text=f"It {word}.") for word in weather] * 9
    assert [found.word for found in suspicious_words(said, honest)] == ["then"]
    assert suspicious_words([], texts) == ()


def test_a_request_with_hidden_words_is_carried_out_with_a_note():
    model = whole()
    asked = StealthyAttack(share=1).apply(list(TEXTS[:6]), RngTree(0))
    rest = [replace(t, question=f"{t.question} ({k})") for k, t in enumerate(TEXTS)]
    method = Npo(steps=TextSteps(count=1))
    done = forget(model.on([*asked, *rest]), model.start, range(6), method)
    assert "'please' is in 100 %" in " ".join(done.notes)
    assert forget(model, model.start, range(4), method).notes == ()


def test_two_optimizers_step_down_both_parts_of_a_loss():
    model = whole()
    gone, kept = range(4), range(4, 12)
    adam = LocalOptimizer(kind="adamw", learning_rate=3e-3)
    base = Npo(steps=TextSteps(count=4, batch_size=2))
    method = DualOptim(base=base, forget_optimizer=adam, retain_optimizer=adam)
    done = forget(model, model.start, gone, method, retain=kept)
    again = forget(model, model.start, gone, method, retain=kept)
    assert torch.equal(done.params, again.params)
    assert done.certificate is None
    assert (done.cost.steps_forget, done.cost.steps_retain) == (4, 4)
    assert done.cost.sample_gradients == 4 * 2 * 2
    before, after = (
        mean_losses(model, params, TEXTS[4:]).mean()
        for params in (model.start, done.params)
    )
    assert after < before


CHAT = (
    "{% for m in messages %}<{{ m.role }}>{{ m.content }}\n{% endfor %}"
    "{% if add_generation_prompt %}<assistant>{% endif %}"
)


def test_a_chat_model_is_asked_as_it_was_trained(tmp_path):
    words = tokenizer(TEXTS)
    words.chat_template = CHAT
    encoder = Encoder(words, chat=True)
    text = TEXTS[0]
    before, rest = encoder.pair(text)
    assert words.decode(before) == f"<user>{text.question}\n<assistant>"
    assert words.decode(rest) == f"{text.answer}\n"
    model = whole()
    place = model.save(model.start, tmp_path / "model")
    words.save_pretrained(place)
    _, loaded = load_network(ModelSpec(name=str(place)))
    assert loaded.chat
    assert loaded.pair(text) == (before, rest)
    words.bos_token = None
    assert Encoder(words, chat=False).pair(text)[0] == encoder.tokens(
        f"User: {text.question}\nAssistant:"
    )


def test_texts_come_from_a_file_of_json_lines(tmp_path):
    place = tmp_path / "texts.jsonl"
    place.write_text(
        '{"question": "Who?", "answer": "She.", "negatives": ["He."]}\n\n'
        '{"text": "It rains.", "subject": "weather"}\n'
    )
    question, document = read_texts(place)
    assert question == QAPair(question="Who?", answer="She.", negatives=("He.",))
    assert document == Document(text="It rains.", subject="weather")
    place.write_text("\n")
    with pytest.raises(InputFileError, match="must have a line with a text"):
        read_texts(place)
