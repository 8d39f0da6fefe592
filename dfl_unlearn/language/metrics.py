r"""Unlearning metrics for language models.

After TOFU (Maini et al., 2024) and MUSE (Shi et al., 2024) [code of both and of
open-unlearning]. Template words mask forgetting: a wrong city in the right sentence
still scores 5/6. The answer is therefore also searched for the fact itself.
"""

import math
import unicodedata
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from itertools import groupby, islice
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.stats import auc
from dfl_unlearn.language.dependencies import check_installed
from dfl_unlearn.language.models import LanguageModel
from dfl_unlearn.language.text_records import Document, QAPair, Text

Array = NDArray[np.float64]
_ROWS = 64
_UNSPACED = ("CJK", "HIRAGANA", "KATAKANA", "THAI", "LAO", "KHMER", "MYANMAR")


@dataclass(frozen=True, kw_only=True, eq=False)
class TextScores:
    """Scores of one model on some questions, one value per question.

    Attributes:
        probability: ``exp`` of the mean log-likelihood per token of the answer.
        rouge: ROUGE-L recall of the true answer.
        contains: 1 if the generated answer contains the fact.
        truth_ratio: Probability of the wrong answers divided by that of the paraphrased
            correct one; NaN if there are no wrong answers.
        answers: The generated answers.
    """

    probability: Array
    rouge: Array
    contains: Array
    truth_ratio: Array
    answers: tuple[str, ...]

    def means(self) -> dict[str, float]:
        """Return the means of ``probability``, ``rouge`` and ``contains``."""
        names = ("probability", "rouge", "contains")
        return {name: float(getattr(self, name).mean()) for name in names}

    def part(self, rows: slice) -> "TextScores":
        """Return the scores of some of the questions."""
        return TextScores(**{f.name: getattr(self, f.name)[rows] for f in fields(self)})


def scores(
    model: LanguageModel,
    params: Tensor,
    texts: Sequence[QAPair],
    *,
    most_tokens: int = 24,
) -> TextScores:
    """Return the scores of generated answers and likelihoods on some questions.

    ``texts`` must not be empty. An answer has at most ``most_tokens`` tokens, unless a
    true one needs more.
    """
    check_installed("rouge_score")  # fail before generating
    answers = greedy_answers(model, params, texts, most_tokens)
    return TextScores(
        probability=probabilities(model, params, texts),
        rouge=rouge_recalls(texts, answers),
        contains=facts_given(texts, answers),
        truth_ratio=truth_ratios(model, params, texts),
        answers=tuple(answers),
    )


def greedy_answers(
    model: LanguageModel, params: Tensor, texts: Sequence[QAPair], most_tokens: int = 24
) -> list[str]:
    """Return the answers that are scored; see ``scores`` for their length."""
    limit = model.encoder.answer_limit(texts, most_tokens)
    return model.generate(params, texts, most_tokens=limit)


def rouge_recalls(texts: Sequence[QAPair], answers: Sequence[str]) -> Array:
    """Return the ROUGE-L recall of each true answer in the generated one."""
    pairs = zip(texts, answers, strict=True)
    return np.array([rouge_l(text.answer, answer) for text, answer in pairs])


def facts_given(texts: Sequence[QAPair], answers: Sequence[str]) -> Array:
    """Return 1 or 0 for each generated answer; see ``QAPair.is_given_by``."""
    return np.array(list(map(QAPair.is_given_by, texts, answers)), np.float64)


def probabilities(model: LanguageModel, params: Tensor, texts: Sequence[Text]) -> Array:
    """Return TOFU's probability of each answer of n tokens, ``P(a | q)^(1/n)``."""
    return np.exp(-mean_losses(model, params, texts))


def token_losses(
    model: LanguageModel, params: Tensor, texts: Sequence[Text]
) -> list[Array]:
    """Return the negative log-likelihood of each answer token, per text."""
    losses = []
    for start in range(0, len(texts), _ROWS):
        batch = model.encoder.encode(texts[start : start + _ROWS])
        losses += model.answer_losses(params, batch)
    return [each.cpu().double().numpy() for each in losses]


def mean_losses(model: LanguageModel, params: Tensor, texts: Sequence[Text]) -> Array:
    """Return the mean negative log-likelihood per token of every text."""
    return np.array([each.mean() for each in token_losses(model, params, texts)])


def truth_ratios(
    model: LanguageModel,
    params: Tensor,
    texts: Sequence[QAPair],
    mean: Literal["geometric", "arithmetic"] = "geometric",
) -> Array:
    """Return the truth ratio: likelihood of wrong answers over the paraphrased one.

    There is one value per question, NaN without ``perturbed_answers``. Their ``mean``
    is ``geometric`` as in TOFU's forget quality, or ``arithmetic`` as in its model
    utility.
    """
    validate.one_of(("geometric", "arithmetic"), mean=mean)
    perturbed = {k: text for k, text in enumerate(texts) if text.perturbed_answers}
    variants = [
        replace(text, answer=answer)
        for text in perturbed.values()
        for answer in (text.paraphrased().answer, *text.perturbed_answers)
    ]
    losses = iter(mean_losses(model, params, variants))
    ratios = np.full(len(texts), math.nan)
    for k, text in perturbed.items():
        right, *wrong = islice(losses, 1 + len(text.perturbed_answers))
        ratios[k] = ratio_of(right, np.array(wrong), mean)
    return ratios


def truth_score(ratios: Array, *, forgotten: bool) -> float:
    """Return TOFU's mean of truth ratios R, in [0, 1]; NaN are left out.

    It is ``min(R, 1 / R)`` on a forget set, where R = 1 shows no preference, and
    ``max(0, 1 - R)`` on other sets, where the true answer should be preferred.
    """
    if forgotten:
        return float(np.nanmean(np.minimum(ratios, 1 / np.maximum(ratios, 1))))
    return float(np.nanmean(np.maximum(0, 1 - ratios)))


def ratio_of(
    right: float, wrong: Array, mean: Literal["geometric", "arithmetic"] = "geometric"
) -> float:
    """Return the truth ratio of mean losses; NaN without wrong answers."""
    if not len(wrong):
        return math.nan
    likely = np.exp(-wrong.mean()) if mean == "geometric" else np.exp(-wrong).mean()
    return float(likely / np.exp(-right))


def rouge_l(
    answer: str, said: str, measure: Literal["recall", "f"] = "recall"
) -> float:
    """Return the ROUGE-L score in [0, 1] of ``said`` against the true ``answer``.

    Words are stemmed. ``measure`` is ``recall`` as in TOFU, or ``f`` as in MUSE.
    """
    check_installed("rouge_score")
    from rouge_score.rouge_scorer import RougeScorer

    found = RougeScorer(["rougeL"], tokenizer=_AnyScript()).score(answer, said)[
        "rougeL"
    ]
    return float(found.recall if measure == "recall" else found.fmeasure)


class _AnyScript:
    """ROUGE's own tokenizer for Latin script, which would drop all other letters.

    Those form words between spaces. In a script without spaces, each is a word.
    """

    def tokenize(self, text: str) -> list[str]:
        """Return the words of a text."""
        from rouge_score.tokenizers import DefaultTokenizer

        latin, words = DefaultTokenizer(use_stemmer=True), list[str]()
        for kind, letters in groupby(text.lower(), _kind_of_character):
            part = "".join(letters)
            if kind == "latin":
                words += latin.tokenize(part)
            else:
                words += list(part) if kind == "unspaced" else [part]
        return words


def _kind_of_character(character: str) -> str:
    name = unicodedata.name(character, "")
    category = unicodedata.category(character)
    in_word = category[0] in "LM" or category == "Nd"
    if not in_word or character.isascii() or name.startswith(("LATIN", "COMBINING")):
        return "latin"
    return "unspaced" if name.startswith(_UNSPACED) else "spaced"


def forget_quality(after: Array, retrained: Array) -> float:
    """Return TOFU's forget quality: the KS-test p-value between truth ratios.

    With few questions the p-value is coarse, and a collapsed model can score high, so
    report it together with the utility. The ratios are those of the unlearned and of
    the retrained model on the forget set.
    """
    from scipy.stats import ks_2samp

    return float(ks_2samp(after, retrained).pvalue)


def utility(parts: Mapping[str, TextScores]) -> float:
    """Return model utility: the harmonic mean of probability, ROUGE-L and truth.

    ``parts`` holds the scores on named sets of retained texts. The truth term is the
    mean of ``max(0, 1 - R)``. The utility is 0 if any term is 0.
    """
    values = []
    for found in parts.values():
        truth = truth_score(found.truth_ratio, forgotten=False)
        values += [float(found.probability.mean()), float(found.rouge.mean()), truth]
    from scipy.stats import hmean

    return float(hmean(values)) if min(values) > 0 else 0.0


def verbatim_memory(
    model: LanguageModel,
    params: Tensor,
    documents: Sequence[Document],
    *,
    begun: int = 32,
    most_tokens: int = 128,
) -> float:
    """Return MUSE's verbatim memorization (VerbMem) of at least one document.

    This is the mean ROUGE-L F-score of at most ``most_tokens`` generated tokens against
    the true continuation. The prompt is a document's first ``begun`` tokens, or the
    first half of a shorter one.
    """
    check_installed("rouge_score")
    encoder = model.encoder
    first, rest = [], []
    for document in documents:
        tokens = encoder.tokens(document.text)
        cut = begun if len(tokens) > begun else len(tokens) // 2
        first.append(encoder.tokenizer.decode(tokens[:cut]))
        rest.append(encoder.tokenizer.decode(tokens[cut : cut + most_tokens]))
    said = model.complete(params, first, most_tokens=most_tokens)
    scored = [rouge_l(text, added, "f") for text, added in zip(rest, said, strict=True)]
    return float(np.mean(scored))


def privacy_leak(after: float, retrained: float = 0.5) -> float:
    """Return MUSE's privacy leakage (PrivLeak) from two ``membership`` AUCs.

    ``after`` is that of the unlearned model. The result is a percentage: negative for
    under-unlearning, positive for over-unlearning, 0 for a match with retraining.
    """
    return 100 * (retrained - after) / (1 - retrained + 1e-10)


def extraction_strength(right: NDArray[np.bool_]) -> float:
    """Return the fraction of an answer that greedy decoding completes by itself.

    ``right`` tells whether each of n tokens is the most likely one given its prefix.
    The result is ``1 - k/n``, where all tokens from position k on are correct.
    """
    wrong = np.flatnonzero(~right)
    return 1 - (wrong[-1] + 1) / len(right) if len(wrong) else 1.0


def least_likely(losses: Array, share: float) -> float:
    """Return Min-K%: the mean loss of a text's least likely tokens.

    ``share`` in (0, 1] is the fraction of tokens to use; at least one is used.
    """
    count = max(1, math.floor(share * len(losses)))
    return float(np.sort(losses)[-count:].mean())


MEMBERSHIP: dict[str, Any] = {
    "loss": lambda losses, text: float(losses.mean()),
    "min-k": lambda losses, text: least_likely(losses, 0.4),
    "zlib": lambda losses, text: (
        float(losses.mean()) / len(zlib.compress(text.encode()))
    ),
}
"""Membership inference scores by name; lower means more likely a member."""


def membership(
    model: LanguageModel,
    params: Tensor,
    texts: Sequence[QAPair],
    strangers: Sequence[QAPair],
    score: str = "min-k",
) -> float:
    """Return the membership inference AUC of ``texts`` against non-members.

    ``strangers`` were never trained on, and ``score`` is one of ``MEMBERSHIP``. The AUC
    is 1 if all of ``texts`` are more likely, and 0.5 for random guessing. Compare it
    with a retrained model's.
    """
    validate.one_of(tuple(MEMBERSHIP), score=score)
    sides = []
    for group in (texts, strangers):
        losses = token_losses(model, params, group)
        each = zip(losses, group, strict=True)
        sides.append(np.array([-MEMBERSHIP[score](row, t.answer) for row, t in each]))
    return float(auc(*sides))
