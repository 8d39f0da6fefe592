"""What the peers' language models answer; each distinct model is asked once."""

import json
from collections.abc import Callable, Sequence
from functools import partial
from hashlib import sha256

import torch
from torch import Tensor

from dfl_unlearn._core.arrays import raw_bytes
from dfl_unlearn.data.stratified_samples import evenly_spaced
from dfl_unlearn.errors import MissingInputError, UnsupportedRequestError
from dfl_unlearn.evaluation.evaluation_view import EvaluationView
from dfl_unlearn.evaluation.metrics import SetName
from dfl_unlearn.language.metrics import Array, greedy_answers, truth_ratios
from dfl_unlearn.language.models import LanguageModel
from dfl_unlearn.language.text_records import QAPair

MOST_RETAINED = 64
"""Maximum number of retained questions that are asked; more are subsampled evenly."""


def lacks_values(model: object) -> bool:
    """Return whether a model has a question that only a verbatim answer matches."""
    return isinstance(model, LanguageModel) and any(
        present and isinstance(text, QAPair) and not text.value.strip()
        for text, present in zip(model.texts, model.present, strict=True)
    )


def language_model(view: EvaluationView) -> LanguageModel:
    """Return the view's model; reject one that is no language model."""
    if not isinstance(view.model, LanguageModel):
        raise UnsupportedRequestError(
            "metric: needs a language model, got one that generates no text; use "
            "accuracies for classes and mean squared errors for numbers"
        )
    return view.model


def mean_answer_score(
    view: EvaluationView,
    name: SetName,
    score: Callable[[Sequence[QAPair], Sequence[str]], Array],
) -> Tensor:
    """Return the mean score of each peer's greedy answers to a set, shape ``(N,)``."""
    model, pairs = language_model(view), _questions(view, name)

    def encoded_answers(params: Tensor) -> Tensor:  # the cache holds tensors
        text = json.dumps(greedy_answers(model, params, pairs))
        return torch.frombuffer(bytearray(text, "ascii"), dtype=torch.uint8)

    cached = _of_each_peer(view, f"{name} answers", encoded_answers)
    texts = [each.numpy().tobytes() for each in cached]
    means = {text: score(pairs, json.loads(text)).mean() for text in set(texts)}
    return torch.tensor([means[text] for text in texts], dtype=torch.float64)


def peer_truth_ratios(view: EvaluationView, name: SetName) -> list[Array]:
    """Return each peer's truth ratios of the questions with perturbed answers."""
    model = language_model(view)
    pairs = [pair for pair in _questions(view, name) if pair.perturbed_answers]
    if not pairs:
        raise MissingInputError(
            f"{name}: must have questions with perturbed_answers, got none; add them, "
            f"or use {name}-probability"
        )

    def ratios(params: Tensor) -> Tensor:
        return torch.from_numpy(truth_ratios(model, params, pairs))

    return [each.numpy() for each in _of_each_peer(view, f"{name} ratios", ratios)]


def _questions(view: EvaluationView, name: SetName) -> list[QAPair]:
    texts = language_model(view).texts_of(view.rows(name))
    pairs = [text for text in texts if isinstance(text, QAPair)]
    if not pairs:
        raise MissingInputError(
            f"{name}: must have questions to ask, got only documents; use {name}-loss"
        )
    if name == "forget":
        return pairs
    chosen = evenly_spaced(torch.arange(len(pairs)), MOST_RETAINED)
    return [pairs[k] for k in chosen.tolist()]


def _of_each_peer(
    view: EvaluationView, what: str, measure: Callable[[Tensor], Tensor]
) -> list[Tensor]:
    """Measure each peer's model, unless any peer of any protocol had an equal one."""
    results = []
    for row in view.state.params:
        key = what, sha256(raw_bytes(row.cpu())).digest()
        results.append(view.cache.get(key, partial(measure, row), common=True))
    return results
