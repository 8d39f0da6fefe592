"""Training on wrong answers, system messages, and revisions of pretrained models."""

from dataclasses import replace

import pytest
import torch
from small_language import TEXTS, adapted, whole

from dfl_unlearn.errors import InputFileError, InvalidArgumentError, MissingInputError
from dfl_unlearn.language.forget import forget
from dfl_unlearn.language.methods.lune import Lune, NegativeFineTune
from dfl_unlearn.language.model_loading import ModelSpec, load_network
from dfl_unlearn.language.texts import Encoder
from dfl_unlearn.language.tiny import tokenizer
from dfl_unlearn.language.training.shared_loop import TextSteps
from dfl_unlearn.unlearning.single_model.interface import uses_of

ONE_STEP = TextSteps(count=1)
TURNS = (
    "{% for m in messages %}[{{ m.role }}]{{ m.content }}\n{% endfor %}"
    "{% if add_generation_prompt %}[assistant]{% endif %}"
)
DEFAULT = "{% if messages[0].role != 'system' %}[system]Be kind.\n{% endif %}"
REJECT = "{% if messages[0].role == 'system' %}{{ raise_exception('no') }}{% endif %}"
MERGED = (  # the system message is part of the user's turn
    "{% for m in messages if m.role != 'system' %}[{{ m.role }}]"
    "{% if loop.first and messages[0].role == 'system' %}({{ messages[0].content }})"
    "{% endif %}{{ m.content }}\n{% endfor %}"
    "{% if add_generation_prompt %}[assistant]{% endif %}"
)


def loss_by_transformers(model, params, text):
    batch = model.encoder.encode([text])
    with torch.no_grad():
        return float(model.network(params)(batch.ids, labels=batch.labels).loss)


@pytest.mark.parametrize("weight", [0.0, 0.5, 3.0])
@pytest.mark.parametrize("kind", [Lune, NegativeFineTune])
def test_the_loss_is_that_of_a_wrong_answer_plus_the_weighted_retain_loss(kind, weight):
    model, params = adapted() if kind is Lune else (whole(), whole().start)
    method = kind(steps=ONE_STEP, retain_weight=weight)
    done = forget(model, params, [0], method, retain=[7])
    wrong = replace(TEXTS[0], answer=TEXTS[0].negatives[0])
    gone, kept = (loss_by_transformers(model, params, t) for t in (wrong, TEXTS[7]))
    assert done.trace["loss"][0] == pytest.approx(gone + weight * kept, rel=1e-5)
    assert done.cost.trainable_parameters == model.size


def test_only_the_retain_term_reads_the_retain_set():
    retaining = Lune(steps=ONE_STEP, retain_weight=1.0)
    assert "retain_inputs" not in uses_of(replace(retaining, retain_weight=0.0))
    with pytest.raises(MissingInputError, match="retain_inputs"):
        forget(*adapted(), [0], retaining, retain=())
    with pytest.raises(InvalidArgumentError, match="retain_weight"):
        Lune(retain_weight=-1.0)


def chat_encoder(template, system):
    words = tokenizer(TEXTS)
    words.chat_template = template
    return Encoder(words, chat=True, system=system)


@pytest.mark.parametrize("start", ["", "{{ bos_token }}"])
@pytest.mark.parametrize(
    ("template", "system", "before"),
    [
        (DEFAULT + TURNS, None, "[system]Be kind.\n"),
        (DEFAULT + TURNS, "Be brief.", "[system]Be brief.\n"),
        (DEFAULT + TURNS, "", ""),
        (TURNS, "", ""),
        (REJECT + TURNS, "", ""),
        (MERGED, "", ""),
    ],
)
def test_the_system_message_is_kept_replaced_or_omitted(
    start, template, system, before
):
    encoder, text = chat_encoder(start + template, system), TEXTS[0]
    words = encoder.tokenizer
    prompt, answer = map(words.decode, encoder.pair(text))
    first = words.bos_token if start else ""
    assert prompt == f"{first}{before}[user]{text.question}\n[assistant]"
    assert answer == f"{text.answer}\n"


def test_a_system_message_precedes_a_plain_prompt():
    encoder = Encoder(tokenizer(TEXTS), system="Be brief.")
    said = encoder.tokenizer.decode(encoder.prompt("Who?"), skip_special_tokens=True)
    assert said == "Be brief.\nUser: Who?\nAssistant:"


def test_a_system_message_that_cannot_be_used_is_rejected():
    with pytest.raises(InvalidArgumentError, match="rejects system messages"):
        chat_encoder(REJECT + TURNS, "Be brief.").prompt("Who?")
    with pytest.raises(TypeError, match="system: must be a str"):
        chat_encoder(TURNS, False)


def test_a_revision_selects_the_weights(tmp_path, monkeypatch):
    from huggingface_hub import constants

    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    model, repository = whole(), tmp_path / "models--someone--model"
    (repository / "refs").mkdir(parents=True)
    values = {"main": 1, "old": 2}
    for branch, value in values.items():
        commit = str(value) * 40
        (repository / "refs" / branch).write_text(commit)
        params = torch.full_like(model.start, value)
        model.save(params, repository / "snapshots" / commit)
    spec = ModelSpec(source="hub", name="someone/model")
    for revision, value in ((None, 1), ("old", 2)):
        network, _ = load_network(replace(spec, revision=revision))
        assert next(network.parameters()).unique().tolist() == [value]
    with pytest.raises(InputFileError, match="at revision 'absent'"):
        load_network(replace(spec, revision="absent"))


@pytest.mark.parametrize(
    ("source", "revision"), [("path", "main"), ("hub", " "), ("hub", 3)]
)
def test_a_revision_is_a_name_on_the_hub(source, revision):
    with pytest.raises(InvalidArgumentError, match="revision: must be"):
        ModelSpec(source=source, name="model", revision=revision)
