"""A run opens with its own program, and keeps the prompts and weights that it had."""

import json
from dataclasses import replace

import pytest
from library_models import (
    CHAT,
    LAST_TURN,
    TEXTS,
    adapted,
    hub_with_two_revisions,
    llama,
    lora,
    on_base,
    tf,
)

import dfl_unlearn as dfl
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.language import LanguageModel, LoraModel, load_network, peers_of
from dfl_unlearn.language.texts import ChatPair, Encoder

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore::UserWarning:peft")]

CONFIG = dfl.SimulationConfig(rounds=1)
SHARES = [[0, 1], [2]]
NO_SYSTEM = "{{ raise_exception('no') if messages[0].role == 'system' }}" + CHAT


def chatting(template, texts=TEXTS, **options):
    network, tokenizer = llama(template)
    return LanguageModel(network, Encoder(tokenizer, **options), texts)


def with_adapter(config, **options):
    return LoraModel(adapted(config), Encoder(tf.ByT5Tokenizer()), TEXTS, **options)


def reopened(trained, program, folder):
    """Train one model, and check that the other opens its run and retrains alike."""
    data = peers_of(program, SHARES)
    run = dfl.simulate("complete", data, trained, CONFIG, folder=folder)
    opened = dfl.load_run(folder, data=data, model=program)
    request = dfl.ForgetRequest.samples(0, [0])
    first, second = (dfl.unlearn(x, request, "retrain").state for x in (run, opened))
    assert first.params.equal(second.params)
    return opened.model, json.loads((folder / "manifest.json").read_text())["format"]


def test_a_cut_prompt_is_kept(tmp_path):
    texts = [ChatPair(question=x.question, answer=x.answer, system="S") for x in TEXTS]
    model = chatting(LAST_TURN, texts)
    now, new_format = reopened(model, model, tmp_path / "new")
    old, old_format = reopened(model.with_inputs_of_0_6(), model, tmp_path / "old")
    decode = model.encoder.tokenizer.decode
    assert texts[0].question in decode(now.encoder.pair(texts[0])[0])
    assert decode(old.encoder.pair(texts[0])[0]) == "<ask>"
    assert (new_format, old_format) == (8, 7)


def test_frozen_biases_are_kept(tmp_path):
    model = with_adapter(lora(bias="all"))
    now, new_format = reopened(model, model, tmp_path / "new")
    old, old_format = reopened(model.with_inputs_of_0_6(), model, tmp_path / "old")
    assert now.size > old.size == with_adapter(lora()).size
    assert (new_format, old_format) == (8, 7)


def test_the_main_branch_of_a_base_is_kept(tmp_path, monkeypatch):
    name = hub_with_two_revisions(tmp_path, monkeypatch)["folder"]
    network, encoder = load_network(name)
    main = tf.AutoModelForCausalLM.from_pretrained("lab/base")
    earlier = LoraModel(on_base(main, name), encoder, TEXTS)
    model = LoraModel(network, encoder, TEXTS)
    assert reopened(earlier, model, tmp_path / "old")[1] == 7
    assert reopened(model, model, tmp_path / "new")[1] == 8


def test_a_run_that_0_6_reads_correctly_keeps_its_format(tmp_path):
    network = adapted(lora(use_rslora=True))
    model = LoraModel(network, Encoder(llama()[1], system="S"), TEXTS)
    assert model.with_inputs_of_0_6() is model
    assert reopened(model, model, tmp_path / "run")[1] == 7


REFUSED = {  # a program that is refused now, and the last version that ran it
    "system message": (lambda: chatting(NO_SYSTEM, system="S"), "0_5"),
    "failing template": (lambda: chatting("{{ 1 + messages }}"), "0_5"),
    "dora": (lambda: with_adapter(lora(use_dora=True), aggregation="stack"), "0_5"),
    "no question": (lambda: chatting(CHAT.replace("m.content", "m.value")), "0_6"),
    "no room": (lambda: chatting(LAST_TURN, system="S" * 250), "0_6"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_a_refusal_applies_only_to_new_runs(name, tmp_path):
    build, version = REFUSED[name]
    model = build()
    with pytest.raises(TypeError if name == "failing template" else DflUnlearnError):
        dfl.simulate("complete", peers_of(model, SHARES), model, CONFIG)
    reopened(getattr(model, f"with_inputs_of_{version}")(), model, tmp_path / "run")


def test_a_fresh_adapter_is_replaced_in_a_run_of_0_5(tmp_path):
    options = {"rank": 3, "aggregation": "freeze_a"}
    model = with_adapter(lora(use_rslora=True), **options)
    encoder = replace(model.encoder, by_hand=True)
    earlier = LoraModel(adapted(lora(use_rslora=True)), encoder, TEXTS, **options)
    assert (reopened(earlier, model, tmp_path / "run")[0].rank, model.rank) == (3, 2)
