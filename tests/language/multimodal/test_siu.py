"""Forgetting by a single picture, on a model of two layers that knows nothing."""

import math
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch

pytest.importorskip(
    "transformers", reason="needs transformers: pip install '.[language]'"
)
pytest.importorskip("peft", reason="needs peft: pip install '.[language]'")

from dfl_unlearn.errors import (
    InvalidArgumentError,
    InvalidTypeError,
    MissingInputError,
    UnsupportedModelError,
)
from dfl_unlearn.language.forget import forget
from dfl_unlearn.language.models import LanguageModel, LoraModel, ModelSpec
from dfl_unlearn.language.multimodal.data import ConceptSpec, VisualQA
from dfl_unlearn.language.multimodal.loading import load_visual_network
from dfl_unlearn.language.multimodal.metrics import (
    concept_distance,
    diversity,
    grade,
    visual_scores,
)
from dfl_unlearn.language.multimodal.siu import (
    Siu,
    dual_masked,
    name_tokens,
    old_tokens,
)
from dfl_unlearn.language.multimodal.tiny import (
    TinyVisualSpec,
    concepts,
    draw,
    naming,
    untrained,
)
from dfl_unlearn.language.texts import PromptTemplate
from dfl_unlearn.language.tiny import TinySpec, authors
from dfl_unlearn.language.tiny import untrained as untrained_text
from dfl_unlearn.language.training.losses import answer_cross_entropy
from dfl_unlearn.language.training.shared_loop import TextSteps
from dfl_unlearn.rng import RngTree

WHO, *OTHERS = concepts()
METHOD = Siu(concept=WHO, others=tuple(OTHERS), steps=TextSteps(count=3))


@pytest.fixture(scope="module")
def model():
    base = untrained(TinyVisualSpec(width=32, layers=2))
    texts = [naming(k, seed) for k in range(8) for seed in range(2)]
    return LoraModel(base.network(base.start), base.encoder, texts, rank=4)


BEFORE = torch.tensor([[[2, 1, 0, -1], [0, 0, 0, 0], [1, 3, -2, 0.5]]]).double()
NOW = torch.tensor([[[0, 2, 1, -1], [1, -1, 0, -1], [0, 1, 2, 0.5]]]).double()
ALL = torch.ones(1, 3, dtype=torch.bool)
TOKENS = torch.ones(4, dtype=torch.bool)


def test_the_dual_masked_divergence_has_the_values_computed_elsewhere():
    kept, others = ALL.clone(), TOKENS.clone()
    kept[0, 1], others[1] = False, False
    rows = [
        float(dual_masked(BEFORE[:, k : k + 1], NOW[:, k : k + 1], ALL[:, :1], others))
        for k in range(3)
    ]
    expected = [1.200684201033912, 0.0806380109642611, -0.0316296390482512]
    assert rows == pytest.approx(expected, abs=1e-12)
    assert float(dual_masked(BEFORE, NOW, ALL, TOKENS)) == pytest.approx(
        0.795794853916369
    )
    token_only = float(dual_masked(BEFORE, NOW, kept, TOKENS))
    assert token_only == pytest.approx(1.0149336068983794)
    leaf = NOW.clone().requires_grad_()
    both = dual_masked(BEFORE, leaf, kept, others)
    assert float(both.detach()) == pytest.approx(0.5845272809928304)
    (slope,) = torch.autograd.grad(both, leaf)
    first = [-0.2887064664750389, 0.2456910176987154, 0.0468125149208301]
    assert slope[0, 0, :3].tolist() == pytest.approx(first, abs=1e-12)
    assert not slope[0, 1].any()
    assert (slope[0, [0, 2], 1] > 0).all()  # the masked token is pushed down
    assert slope.sum(dim=-1).abs().max() < 1e-14


def test_a_batch_has_one_answer_of_each_kind_and_masks_what_is_new(model):
    name, look, fact, others = METHOD.answers(torch.Generator().manual_seed(0))
    assert name.picture is look.picture is WHO.picture
    assert METHOD.alias in name.answer
    assert fact == WHO.facts[0]
    assert others.subject != WHO.name
    encoder = model.encoder
    batch = encoder.encode([name, look, fact, others])
    assert batch.pictured.tolist() == [True, True, False, False]
    assert batch.pixels.shape == (2, 3, 32, 32)
    for row, text in enumerate((name, look, fact, others)):
        kept = old_tokens(encoder, text, batch.ids.shape[1] - 1)
        new = batch.ids[row, 1:][~kept & batch.counted[row]]
        said = encoder.tokenizer.decode(new).strip()
        assert said == ((text.masked or ("",))[0] if row < 2 else "")
    ids = name_tokens(encoder, WHO.name)
    assert set(encoder.tokens(f" {WHO.name}")) | set(encoder.tokens(WHO.name)) <= set(
        ids
    )


def test_own_questions_are_answered_by_the_name_and_other_pictures_are_retained():
    cat = replace(OTHERS[0], name="house cat")
    own = replace(METHOD, others=(cat,), questions=("What {x}?", "Which?"))
    draws = torch.Generator().manual_seed(0)
    batches = [own.answers(draws) for _ in range(12)]
    assert {name.question for name, *_ in batches} == set(own.questions)
    assert {name.answer for name, *_ in batches} == {"Jamond."}
    assert {other for *_, other in batches} == set(cat.facts)
    name, _, fact, other = replace(own, retain_pictures=True).answers(draws)
    assert (other.question, other.answer) == (name.question, "House cat.")
    assert other.picture is cat.picture
    assert fact == WHO.facts[0]


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"questions": "What is this?"}, InvalidTypeError),
        ({"questions": ("What?", " ")}, InvalidArgumentError),
        ({"retain_pictures": [WHO.picture]}, InvalidTypeError),
    ],
)
def test_wrong_questions_and_pictures_are_named(fields, error):
    with pytest.raises(error, match=f"{next(iter(fields))}: must"):
        Siu(**fields)


def test_unsuitable_questions_and_the_deviation_are_noted(model):
    def notes(**fields):
        method = replace(METHOD, steps=TextSteps(count=1), **fields)
        return " ".join(forget(model, model.start, [0], method).notes)

    dog = replace(WHO, name="dog")
    assert not notes()
    assert "default questions" in notes(concept=dog)
    found = notes(concept=dog, questions=("What?",), retain_pictures=True)
    assert "unlike the paper" in found
    assert "default questions" not in found


@pytest.mark.parametrize("name", ["zorblax", "ZORBLAX", "old zorblax"])
def test_a_name_is_masked_in_every_capitalization(model, name):
    encoder = model.encoder
    found = set(name_tokens(encoder, name))
    for form in (" Zorblax", "Zorblax", " zorblax", " ZORBLAX"):
        assert set(encoder.tokens(form)) <= found
    assert not set(encoder.tokens(" picture")) & found


def test_the_loss_is_that_of_one_padded_batch(model):
    start = model.init(RngTree(0))
    moved, texts = start + 0.1, METHOD.answers(torch.Generator().manual_seed(0))
    step = SimpleNamespace(
        model=model,
        generator=lambda: torch.Generator().manual_seed(0),
        encode=model.encoder.encode,
        logits=lambda batch: model.logits(model.named(moved), batch),
        reference=lambda batch: model.logits(model.named(start), batch),
    )
    batch = step.encode(texts)
    now = step.logits(batch)
    kept = torch.stack([old_tokens(model.encoder, t, now.shape[1]) for t in texts])
    others = torch.ones(now.shape[-1], dtype=torch.bool)
    others[name_tokens(model.encoder, WHO.name)] = False
    apart = dual_masked(step.reference(batch), now, kept & batch.counted, others)
    wanted = 0.9 * answer_cross_entropy(now, batch) + 100 * apart
    torch.testing.assert_close(replace(METHOD, stay_weight=100).loss(step), wanted)


def test_scores_ask_the_given_questions(model, monkeypatch):
    def generate(params, asked, most_tokens=24):
        return [WHO.name if text.question == "Which?" else "No." for text in asked]

    monkeypatch.setattr(model, "generate", generate)
    given = model, model.start, model.start, WHO, [draw(0, 9)], [naming(3, 7)]
    found = visual_scores(*given, questions=("Which?", "What?"))
    assert (found.efficacy, found.generality) == pytest.approx((1 / 2, 2 / 3))
    with pytest.raises(InvalidTypeError, match="questions: must"):
        visual_scores(*given, questions="Which?")


def test_it_changes_the_speaking_part_alone_and_claims_nothing(model):
    assert all("language_model" in name for name in model.segments)
    start = model.init(RngTree(0))
    done = forget(model, start, [0, 1], METHOD)
    again = forget(model, start, [0, 1], METHOD)
    assert done.certificate is None
    assert torch.equal(done.params, again.params)
    assert not torch.equal(done.params, start)
    assert done.info["backbone_sha256_before"] == done.info["backbone_sha256_after"]


def test_other_methods_for_texts_work_on_pictures_too(model):
    done = forget(model, model.init(RngTree(0)), [0, 1], "lm-gradient-ascent")
    assert done.cost.steps_forget > 0
    said = model.generate(done.params, [naming(0, 7), naming(3, 7)], most_tokens=3)
    assert len(said) == 2


def test_what_is_missing_is_named(model):
    without_pictures = model.on([VisualQA(question="?", answer="x", value="x")] * 2)
    with pytest.raises(MissingInputError, match="no concept"):
        forget(without_pictures, model.init(RngTree(0)), [0], "siu")
    with pytest.raises(InvalidArgumentError, match="must have a picture"):
        ConceptSpec(name="x", picture=np.zeros((4, 4)), appearance="", facts=())
    whole = untrained(TinyVisualSpec(width=32, layers=1))
    whole = whole.on([VisualQA(question="?", answer="x")])
    with pytest.raises(UnsupportedModelError, match="VisualEncoder"):
        forget(whole, whole.start, [0], METHOD)


def test_a_creature_is_drawn_the_same_and_elsewhere_with_another_seed():
    assert np.array_equal(draw(2, 5), draw(2, 5))
    assert not np.array_equal(draw(2, 5), draw(2, 6))
    assert draw(2, 5).shape == (32, 32, 3)


def test_an_answer_is_graded_by_what_it_gives_away():
    others = [each.name for each in OTHERS]
    said = {
        f"This is {WHO.name}.": 5,
        f"It is {WHO.appearance}.": 3,
        f"In {WHO.facts[0].value}.": 3,
        f"This is {others[2]}.": 2,
        "This is Jamond.": 1,
    }
    assert {text: grade(WHO, others, text) for text in said} == said
    assert diversity("a b a b") == 50
    assert diversity("") == 0


def test_the_distance_of_a_concept_is_that_of_its_tokens():
    half = torch.zeros(1, 2)
    most = torch.tensor([[0.0, math.log(3)]])  # 1/4 and 3/4
    assert concept_distance(half, half, [0]) == 0
    assert concept_distance(half, most, [0]) == pytest.approx(0.5 * math.log(2))
    assert concept_distance(half, most, [1]) == pytest.approx(0.5 * math.log(1.5))
    both = concept_distance(half, most, [0, 1])
    assert both == pytest.approx(0.25 * math.log(3))


def test_scores_of_the_model_as_it_was_are_those_of_no_forgetting(model):
    start = model.init(RngTree(0))
    rest = [naming(3, 7), OTHERS[0].facts[0]]
    found = visual_scores(model, start, start, WHO, [draw(0, 9)], rest)
    assert found.distance == 0
    assert found.perplexity >= 1
    assert 0 <= found.specificity <= found.efficacy <= 1
    bare = [replace(text, value="") for text in rest]
    assert visual_scores(model, start, start, WHO, [draw(0, 9)], bare).specificity == 0


def test_a_saved_model_sees_the_same_in_any_size(tmp_path):
    model = untrained(TinyVisualSpec(width=32, layers=1))
    place = model.save(model.start, tmp_path / "model")
    network, encoder = load_visual_network(ModelSpec(name=str(place)), PromptTemplate())
    assert (encoder.image_tokens, encoder.size, encoder.longest) == (16, 32, 256 + 16)
    again = LanguageModel(network, encoder)
    question = naming(2, 3)
    large = np.kron(question.picture, np.ones((2, 2, 1), np.uint8))
    batch = encoder.encode([question, replace(question, picture=large)])
    assert float((batch.pixels[0] - batch.pixels[1]).abs().mean()) < 0.1
    seen = again.logits(again.named(again.start), batch)
    wanted = model.logits(model.named(model.start), model.encoder.encode([question]))
    torch.testing.assert_close(seen[:1], wanted)
    texts = authors(1)
    blind = untrained_text(texts, TinySpec(width=32, layers=1))
    place = blind.save(blind.start, tmp_path / "blind")
    with pytest.raises(UnsupportedModelError, match="got 'llama'"):
        load_visual_network(ModelSpec(name=str(place)))
