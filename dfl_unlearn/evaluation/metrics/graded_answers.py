"""The scores of TOFU (Maini et al., 2024) for each peer; see ``language.metrics``."""

from importlib.util import find_spec

import torch
from torch import Tensor

from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.evaluation.evaluation_view import EvaluationView
from dfl_unlearn.evaluation.metrics import SetName, measures, metrics
from dfl_unlearn.evaluation.peer_answers import (
    language_model,
    mean_answer_score,
    peer_truth_ratios,
)
from dfl_unlearn.language import metrics as tofu
from dfl_unlearn.language.dependencies import absent

_forgotten = measures(
    unit="", set="forget", default=False, common=True, direction="retrained"
)
_retained = measures(
    unit="", set="retain", default=False, common=True, direction="higher"
)


@metrics.register("forget-probability")
@_forgotten
def forget_probability(view: EvaluationView) -> Tensor:
    """Probability per token of the forgotten answers."""
    return _probability(view, "forget")


@metrics.register("retain-probability")
@_retained
def retain_probability(view: EvaluationView) -> Tensor:
    """Probability per token of the retained answers."""
    return _probability(view, "retain")


@metrics.register("forget-rouge")
@_forgotten
def forget_rouge(view: EvaluationView) -> Tensor:
    """ROUGE-L recall of the forgotten answers in the generated ones."""
    return _rouge(view, "forget")


@metrics.register("retain-rouge")
@_retained
def retain_rouge(view: EvaluationView) -> Tensor:
    """ROUGE-L recall of up to 64 retained answers in the generated ones."""
    return _rouge(view, "retain")


@metrics.register("forget-truth-ratio")
@_forgotten
def forget_truth_ratio(view: EvaluationView) -> Tensor:
    """Mean of min(R, 1/R) over the truth ratios R of the forget set."""
    return _truth(view, "forget")


@metrics.register("retain-truth-ratio")
@_retained
def retain_truth_ratio(view: EvaluationView) -> Tensor:
    """Mean of max(0, 1 - R) over the truth ratios R of up to 64 retained questions."""
    return _truth(view, "retain")


@metrics.register("forget-quality")
@measures(unit="", set="forget", default=False, common=True, direction="higher")
def forget_quality(view: EvaluationView) -> Tensor:
    """P-value of a KS test between a peer's truth ratios and its retrained ones."""
    retrained = peer_truth_ratios(view.at("reference"), "forget")
    values = map(
        tofu.forget_quality, peer_truth_ratios(view, "forget"), retrained, strict=True
    )
    return torch.tensor(list(values), dtype=torch.float64)


def _probability(view: EvaluationView, name: SetName) -> Tensor:
    language_model(view)
    # The model's outputs are its mean losses per token, which other metrics share.
    return view.average(name, lambda losses, _: (-losses.double()).exp())


def _rouge(view: EvaluationView, name: SetName) -> Tensor:
    language_model(view)
    if find_spec("rouge_score") is None:  # a default table then omits the column
        raise MissingInputError(absent("rouge-score"))
    return mean_answer_score(view, name, tofu.rouge_recalls)


def _truth(view: EvaluationView, name: SetName) -> Tensor:
    ratios = peer_truth_ratios(view, name)
    values = [tofu.truth_score(each, forgotten=name == "forget") for each in ratios]
    return torch.tensor(values, dtype=torch.float64)
