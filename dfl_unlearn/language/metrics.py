r"""Unlearning metrics for language models.

After TOFU (Maini et al., 2024) and MUSE (Shi et al., 2024) [code of both and of
open-unlearning]. Template words mask forgetting: a wrong city in the right sentence
still scores 5/6. The answer is therefore also searched for the fact itself.
"""

import math
import unicodedata
from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby, islice

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.language.dependencies import check_installed
from dfl_unlearn.language.models import LanguageModel
from dfl_unlearn.language.text_records import QAPair, Text

Array = NDArray[np.float64]
_ROWS = 64
_UNSPACED = ("CJK", "HIRAGANA", "KATAKANA", "THAI", "LAO", "KHMER", "MYANMAR")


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
    return np.array(
        list(map(QAPair.is_given_by, texts, answers, strict=True)), np.float64
    )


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
    model: LanguageModel, params: Tensor, texts: Sequence[QAPair]
) -> Array:
    """Return the truth ratio: likelihood of wrong answers over the paraphrased one.

    There is one value per question, NaN without ``perturbed_answers``. Their mean is
    geometric, as in TOFU's forget quality.
    """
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
        ratios[k] = np.exp(-np.mean(wrong)) / np.exp(-right)
    return ratios


def truth_score(ratios: Array, *, forgotten: bool) -> float:
    """Return TOFU's mean of truth ratios R, in [0, 1]; NaN are left out.

    It is ``min(R, 1 / R)`` on a forget set, where R = 1 shows no preference, and
    ``max(0, 1 - R)`` on other sets, where the true answer should be preferred.
    """
    if forgotten:
        return float(np.nanmean(np.minimum(ratios, 1 / np.maximum(ratios, 1))))
    return float(np.nanmean(np.maximum(0, 1 - ratios)))


def rouge_l(answer: str, said: str) -> float:
    """Return the ROUGE-L recall in [0, 1] of ``said`` against the true ``answer``.

    Words are stemmed, as in TOFU.
    """
    check_installed("rouge_score")
    from rouge_score.rouge_scorer import RougeScorer

    scorer = RougeScorer(["rougeL"], tokenizer=_AnyScript())
    return float(scorer.score(answer, said)["rougeL"].recall)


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
