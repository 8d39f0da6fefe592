"""Language models and their adapters as functions of a flat vector."""

import pytest
import torch
from small_language import TEXTS, adapted, whole

from dfl_unlearn.engine.kernels.autograd import ModuleGradient
from dfl_unlearn.errors import InputFileError, InvalidArgumentError, MissingDataError
from dfl_unlearn.language.forget import forget
from dfl_unlearn.language.methods.sim_npo import SimNpo
from dfl_unlearn.language.models import (
    LoraModel,
    ModelSpec,
    load_network,
    sequence_log_likelihood,
)
from dfl_unlearn.language.texts import IGNORED, Document, Encoder, Packed, QAPair
from dfl_unlearn.language.training.losses import answer_cross_entropy
from dfl_unlearn.language.training.shared_loop import Before, TextSteps
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.single_model.optimizers import LocalOptimizer


def test_prompt_and_answer_are_tokens_apart():
    encoder = whole().encoder
    batch = encoder.encode([TEXTS[0], TEXTS[5]])
    for row, text in enumerate((TEXTS[0], TEXTS[5])):
        about = batch.labels[row][batch.labels[row] != IGNORED].tolist()
        assert about == [*encoder.tokens(f" {text.answer}"), 2]
        before = batch.ids[row, : int(batch.lengths[row]) - len(about)].tolist()
        assert before == [1, *encoder.tokens(f"User: {text.question}\nAssistant:")]
    assert batch.mask.sum(dim=1).tolist() == batch.lengths.tolist()


def test_all_of_a_document_is_learnt():
    encoder = whole().encoder
    batch = encoder.encode([Document(text="The sky is blue.")])
    assert batch.labels[0, 1:].tolist() == batch.ids[0, 1:].tolist()
    assert batch.labels[0, 0] == IGNORED


def test_a_question_that_leaves_no_room_is_refused():
    encoder = Encoder(whole().encoder.tokenizer, longest=8, truncate=True)
    with pytest.raises(InvalidArgumentError, match="longest: must leave room"):
        encoder.encode([TEXTS[0]])
    with pytest.raises(InvalidArgumentError, match="answer: must have words"):
        QAPair(question="Who?", answer=" ")


def test_an_adapters_size_is_that_of_its_factors():
    model, _ = adapted()
    # Per layer at width 32: q 32 x 32, k and v 32 x 16, o, and three of 32 x 88.
    sizes = [(32, 32), (32, 16), (32, 16), (32, 32), (32, 88), (32, 88), (88, 32)]
    assert model.size == 2 * 4 * sum(a + b for a, b in sizes)
    assert all("lora_" in name for name in model.segments)


def test_a_fresh_adapter_changes_nothing():
    base, (lora, params) = whole(), adapted()
    rows = base.rows(range(len(TEXTS)))
    fresh = lora.init(RngTree(3))
    before = base.sample_losses(base.start, rows)
    assert torch.equal(lora.sample_losses(fresh, rows), before)
    assert not torch.equal(lora.sample_losses(params, rows), before)


def test_an_adapters_network_stays_as_it_was_whatever_its_model_says_later():
    base = whole()
    adapter = LoraModel(base.network(base.start), base.encoder, TEXTS)
    digest = adapter.backbone_digest()
    other = base.init(RngTree(5))
    base.generate(other, [TEXTS[0].question])
    first = next(base.network(other).parameters())
    assert torch.equal(first.reshape(-1), other[: first.numel()])
    assert adapter.backbone_digest() == digest


@pytest.mark.parametrize("kind", [whole, lambda: adapted()[0]])
def test_training_and_the_network_itself_do_not_disturb_each_other(kind):
    model = kind()
    row, other = model.init(RngTree(1)), model.init(RngTree(2))
    batch = model.rows([0, 3])
    found, again = torch.empty_like(row), torch.empty_like(row)
    gradient = ModuleGradient(model, row)
    weights = torch.full((2,), 0.5)
    network = model.network(other)
    held = [p.clone() for p in network.parameters()]
    loss = gradient(row, batch.inputs, batch.labels, weights, found)
    assert all(map(torch.equal, network.parameters(), held, strict=True))
    model.network(other + 1)
    assert loss == gradient(row, batch.inputs, batch.labels, weights, again)
    assert torch.equal(found, again)
    leaf = row.clone().requires_grad_()
    model.sample_losses(leaf, batch).mean().backward()
    torch.testing.assert_close(found, leaf.grad, rtol=1e-4, atol=1e-7)


def test_a_texts_loss_depends_on_nothing_beside_it():
    model, params = adapted()
    together = model.sample_losses(params, model.rows([0, 3, 7]))
    alone = torch.cat([model.sample_losses(params, model.rows([k])) for k in (0, 3, 7)])
    torch.testing.assert_close(together, alone, rtol=0, atol=1e-6)
    other = model.on(TEXTS[3:])
    assert other.texts == TEXTS[3:]
    assert len(model.texts) == len(TEXTS)
    moved = other.sample_losses(params, other.rows([0]))
    torch.testing.assert_close(moved, alone[1:2], rtol=0, atol=1e-6)


def test_a_saved_model_is_loaded_from_its_folder_and_runs_through_the_same_code(
    tmp_path,
):
    model, params = adapted()
    network, encoder = load_network(ModelSpec(name=str(model.save(params, tmp_path))))
    again = LoraModel(network, encoder, TEXTS, rank=2)
    rows = model.rows(range(4))
    found = again.sample_losses(again.init(RngTree(0)), rows)
    torch.testing.assert_close(
        found, model.sample_losses(params, rows), atol=1e-4, rtol=0
    )
    with pytest.raises(MissingDataError, match=r"config\.json"):
        load_network(ModelSpec(name=str(tmp_path / "elsewhere")))


def test_the_model_before_reads_an_answer_once_however_it_is_batched(monkeypatch):
    model, params = adapted()
    before, read = Before(model, params), []
    logits = model.logits
    monkeypatch.setattr(
        model, "logits", lambda n, b: read.append(len(b)) or logits(n, b)
    )
    first = before.likelihood(model.encoder.encode(TEXTS[:3]))
    again = before.likelihood(model.encoder.encode([TEXTS[2], TEXTS[5], TEXTS[0]]))
    assert read == [3, 1]
    assert again[[2, 0]].tolist() == first[[0, 2]].tolist()
    alone = model.encoder.encode([TEXTS[5]])
    expected = sequence_log_likelihood(logits(model.named(params), alone), alone)
    torch.testing.assert_close(again[1], expected[0])


def test_many_questions_are_asked_in_parts_with_the_same_answers(monkeypatch):
    model, params = adapted()
    whole_answers = model.generate(params, TEXTS[:5], most_tokens=4)
    monkeypatch.setattr("dfl_unlearn.language.generation._MOST_PROMPTS", 2)
    assert model.generate(params, TEXTS[:5], most_tokens=4) == whole_answers
    assert model.generate(params, []) == []


def test_texts_in_one_row_know_nothing_of_each_other():
    model, params = adapted()
    texts = [*TEXTS[:6], Document(text="The sky is blue.")]
    batch = model.encoder.encode(texts)
    packed = Packed.of(batch)
    assert packed.ids.numel() < batch.ids.numel()
    assert packed.counted.sum() == batch.counted.sum()
    named = model.named(params)
    losses = [
        answer_cross_entropy(model.logits(named, each), each)
        for each in (batch, packed)
    ]
    torch.testing.assert_close(*losses)
    wide = Packed.of(batch, width=1)
    assert wide.ids.shape[1] == batch.ids.shape[1]


@pytest.mark.parametrize("method", ["gif", "graph-eraser"])
def test_methods_for_graphs_are_refused_for_texts(method):
    model = whole()
    with pytest.raises(InvalidArgumentError, match=f"for texts, got '{method}', which"):
        forget(model, model.start, [0], method)


@pytest.mark.parametrize(("rate", "said"), [(5e-4, False), (1.0, True)])
def test_steps_that_make_their_own_loss_larger_are_noted(rate, said):
    optimizer = LocalOptimizer(kind="adamw", learning_rate=rate)
    method = SimNpo(steps=TextSteps(count=4, optimizer=optimizer))
    notes = " ".join(forget(whole(), whole().start, [0, 1], method).notes)
    assert ("the loss of peer 0 rose from" in notes) == said
    assert ("lower steps.optimizer.learning_rate" in notes) == said


@pytest.mark.parametrize(
    ("file", "content", "words"),
    [
        ("model.safetensors", None, "no file named model.safetensors"),
        ("model.safetensors", "no weights", "deserializing header"),
        ("config.json", '{"model_type": "t5"}', "Unrecognized configuration class"),
        ("tokenizer.json", None, "tokenizer"),
    ],
)
def test_a_folder_that_is_no_causal_model_says_what_is_missing(
    file, content, words, tmp_path
):
    place = whole().save(whole().start, tmp_path / "model")
    if content is None:
        (place / file).unlink()
    else:
        (place / file).write_text(content)
    with pytest.raises(InputFileError, match=f"{words}.*; save both there"):
        load_network(ModelSpec(name=str(place)))
