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

CONFIG = dfl.SimulationConfig.plain(rounds=1)
LITERAL = ["literal-inputs"]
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
    return opened.model, json.loads((folder / "manifest.json").read_text())["rules"]


def test_a_cut_prompt_is_kept(tmp_path):
    texts = [ChatPair(question=x.question, answer=x.answer, system="S") for x in TEXTS]
    model = chatting(LAST_TURN, texts)
    now, new_rules = reopened(model, model, tmp_path / "new")
    old, old_rules = reopened(model.with_rules(LITERAL), model, tmp_path / "old")
    decode = model.encoder.tokenizer.decode
    assert texts[0].question in decode(now.encoder.pair(texts[0])[0])
    assert decode(old.encoder.pair(texts[0])[0]) == "<ask>"
    assert (new_rules, old_rules) == ([], LITERAL)


def test_frozen_biases_are_kept(tmp_path):
    model = with_adapter(lora(bias="all"))
    now, new_rules = reopened(model, model, tmp_path / "new")
    old, old_rules = reopened(model.with_rules(LITERAL), model, tmp_path / "old")
    assert now.size > old.size == with_adapter(lora()).size
    assert (new_rules, old_rules) == ([], LITERAL)


def test_the_main_branch_of_a_base_is_kept(tmp_path, monkeypatch):
    name = hub_with_two_revisions(tmp_path, monkeypatch)["folder"]
    network, encoder = load_network(name)
    main = tf.AutoModelForCausalLM.from_pretrained("lab/base")
    earlier = LoraModel(on_base(main, name), replace(encoder, _rule=LITERAL[0]), TEXTS)
    model = LoraModel(network, encoder, TEXTS)
    assert reopened(earlier, model, tmp_path / "old")[1] == LITERAL
    assert reopened(model, model, tmp_path / "new")[1] == []


def test_a_rule_without_effect_is_not_applied(tmp_path):
    network = adapted(lora(use_rslora=True))
    model = LoraModel(network, Encoder(llama()[1], system="S"), TEXTS)
    assert model.with_rules(LITERAL) is model
    assert reopened(model, model, tmp_path / "run")[1] == []


REFUSED = {  # a program that is refused now, and the rule under which it ran
    "system message": (lambda: chatting(NO_SYSTEM, system="S"), "manual-inputs"),
    "failing template": (lambda: chatting("{{ 1 + messages }}"), "manual-inputs"),
    "dora": (
        lambda: with_adapter(lora(use_dora=True), aggregation="stack"),
        "manual-inputs",
    ),
    "no question": (
        lambda: chatting(CHAT.replace("m.content", "m.value")),
        "literal-inputs",
    ),
    "no room": (lambda: chatting(LAST_TURN, system="S" * 250), "literal-inputs"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_a_refusal_applies_only_to_new_runs(name, tmp_path):
    build, rule = REFUSED[name]
    model = build()
    with pytest.raises(TypeError if name == "failing template" else DflUnlearnError):
        dfl.simulate("complete", peers_of(model, SHARES), model, CONFIG)
    reopened(model.with_rules({rule}), model, tmp_path / "run")


def test_a_fresh_adapter_is_replaced_in_a_run_of_0_5(tmp_path):
    options = {"rank": 3, "aggregation": "freeze_a"}
    model = with_adapter(lora(use_rslora=True), **options)
    encoder = replace(model.encoder, _rule="manual-inputs")
    earlier = LoraModel(adapted(lora(use_rslora=True)), encoder, TEXTS, **options)
    assert (reopened(earlier, model, tmp_path / "run")[0].rank, model.rank) == (3, 2)
