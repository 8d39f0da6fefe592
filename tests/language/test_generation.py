"""Batched generation gives each question the answer that it gets alone."""

import copy
from dataclasses import replace

import pytest
import torch

from dfl_unlearn.language import LanguageModel, LoraModel, QAPair, generation
from dfl_unlearn.language.texts import Encoder
from dfl_unlearn.language.tiny import TinySpec, authors, untrained

transformers = pytest.importorskip("transformers")
pytest.importorskip("peft")


@pytest.fixture
def blank():
    return untrained(authors(3), TinySpec(width=32, layers=1))


@pytest.mark.matrix(cover=())
@pytest.mark.filterwarnings("ignore:fan_in_fan_out")
@pytest.mark.parametrize("family", ["gpt2", "llama", "mistral"])
def test_finished_rows_are_dropped_without_changing_an_answer(blank, family):
    torch.manual_seed(0)
    tokenizer = blank.encoder.tokenizer
    sizes = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2}
    config = transformers.AutoConfig.for_model(
        family, vocab_size=len(tokenizer), initializer_range=0.5, **sizes, **heads
    )
    network = transformers.AutoModelForCausalLM.from_config(config).eval()
    ends = [tokenizer.eos_token_id, *range(5, len(tokenizer), 7)]
    network.generation_config.eos_token_id = ends
    expected = []
    for text in blank.texts:
        prompt = torch.tensor([blank.encoder.prompt(text.question)])
        whole = network.generate(
            prompt, attention_mask=torch.ones_like(prompt), max_new_tokens=12
        )
        answer = [x for x in whole[0, prompt.shape[1] :].tolist() if x not in ends]
        expected.append(tokenizer.decode(answer, skip_special_tokens=True).strip())
    rows = []
    network.lm_head.register_forward_hook(lambda *given: rows.append(len(given[-1])))
    model = LoraModel(network, blank.encoder)
    assert model.generate(model.start, blank.texts, most_tokens=12) == expected
    assert len(set(rows)) > 2
    assert len(rows) <= 12


def test_long_prompts_are_asked_in_smaller_batches(blank, monkeypatch):
    monkeypatch.setattr(generation, "_MOST_TOKENS", 150)
    batches = list(generation.prompt_batches(blank.texts, blank.encoder.asked, 10))
    assert max(len(x) * (x.ids.shape[1] + 10) for x in batches) <= 150
    lengths = torch.cat([batch.lengths for batch in batches])
    assert lengths.equal(blank.encoder.asked(blank.texts).lengths)


def test_a_cut_answer_is_reported_once_unless_the_true_one_fits(blank, caplog):
    model = LanguageModel(blank.network(blank.start), replace(blank.encoder))
    model.generate(model.start, [QAPair(question="Who?", answer="a")], most_tokens=3)
    assert not caplog.records
    for _ in range(2):
        model.generate(model.start, ["Who?"], most_tokens=3)
    assert caplog.text.count("most_tokens") == 1


@pytest.mark.parametrize("system", [None, "", 'Sé "brief" {{ 1 }} \\ %}\n'])
def test_a_saved_chat_model_keeps_its_system_message(blank, system, tmp_path):
    tokenizer = copy.deepcopy(blank.encoder.tokenizer)
    tokenizer.chat_template = (
        "{% if messages[0].role != 'system' %}[system]\nHelp.{{ eos_token }}{% endif %}"
        "{% for m in messages %}[{{ m.role }}]\n{{ m.content }}{{ eos_token }}"
        "{% endfor %}{% if add_generation_prompt %}[assistant]\n{% endif %}\n"
    )
    encoder = Encoder(tokenizer, chat=True, system=system)
    LanguageModel(blank.network(blank.start), encoder).save(blank.start, tmp_path)
    saved = transformers.AutoTokenizer.from_pretrained(tmp_path)
    question = [{"role": "user", "content": "Who?"}]
    prompt = saved.apply_chat_template(question, add_generation_prompt=True).input_ids
    assert prompt == encoder.prompt("Who?")
    assert ("Help" in saved.decode(prompt)) == (system is None)
    assert replace(encoder, tokenizer=saved).prompt("Who?") == prompt
