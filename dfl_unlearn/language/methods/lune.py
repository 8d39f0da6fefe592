"""LUNE: train a LoRA adapter on wrong answers only.

Liu et al. (2025), *LUNE* [abstract; hyperparameters from one public re-implementation;
the rest is reconstruction]. The loss is the training loss on wrong answers, so it is
bounded below and cannot diverge as gradient ascent does.

The forget set is hidden, not removed: without the adapter the model answers as before.
Because no retain set is used, similarly worded facts are damaged too.
"""

from dataclasses import dataclass, field, replace
from typing import ClassVar, Literal

from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.errors import UnsupportedModelError, UnsupportedRequestError
from dfl_unlearn.language.models import LoraModel
from dfl_unlearn.language.training.losses import answer_cross_entropy
from dfl_unlearn.language.training.refusal_answers import (
    require_qa_pairs,
    with_refusal_answers,
)
from dfl_unlearn.language.training.shared_loop import (
    FORGETS,
    TextStep,
    TextSteps,
    follow,
)
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.single_model.interface import (
    LocalOutcome,
    LocalTask,
    TaskPart,
    methods,
)
from dfl_unlearn.unlearning.single_model.optimizers import LocalOptimizer

_HIDES = "the adapter hides what was forgotten: without it the model answers as before"


@methods.register("lune")
@dataclass(frozen=True, kw_only=True)
class Lune:
    """Train a LoRA adapter on wrong answers to the forget set; no certificate.

    Attributes:
        steps: Step count, batch size and optimizer.
        answers: ``counterfactual`` uses a text's ``negatives``; ``refusal`` uses
            refusal answers, which generalize to all questions.
        alternatives: Maximum number of wrong answers per question, used in turn.
    """

    steps: TextSteps = field(
        default_factory=lambda: TextSteps(
            count=80, optimizer=LocalOptimizer(kind="adamw", learning_rate=2e-3)
        )
    )
    answers: Literal["counterfactual", "refusal"] = "counterfactual"
    alternatives: int = 3

    uses: ClassVar[frozenset[TaskPart]] = FORGETS

    def __post_init__(self) -> None:
        """Check the fields."""
        validate.one_of(("counterfactual", "refusal"), answers=self.answers)
        validate.integer(alternatives=self.alternatives, at_least=1)

    def loss(self, step: TextStep) -> Tensor:
        """Return the mean negative log-likelihood of wrong answers.

        Raises:
            UnsupportedRequestError: If a text has no wrong answers.
        """
        asked = require_qa_pairs(step.forget, "lune")
        if self.answers == "refusal":
            batch = step.encode(with_refusal_answers(asked, step.generator()))
            return answer_cross_entropy(step.logits(batch), batch)
        if not all(text.negatives for text in asked):
            raise UnsupportedRequestError(
                "request: lune needs wrong answers, got a text without negatives; give "
                "QAPair(negatives=...) or use answers='refusal'"
            )
        wrong = [text.negatives[: self.alternatives] for text in asked]
        batch = step.encode(
            [
                replace(text, answer=answers[step.number % len(answers)])
                for text, answers in zip(asked, wrong, strict=True)
            ]
        )
        return answer_cross_entropy(step.logits(batch), batch)

    def unlearn(self, task: LocalTask[TensorBatch], rng: RngTree) -> LocalOutcome:
        """Return the adapter after the steps; the base model stays bitwise identical.

        Raises:
            UnsupportedModelError: If the model has no adapter.
        """
        if not isinstance(task.model, LoraModel):
            raise UnsupportedModelError(
                "model: must be a LoraModel for lune, got "
                f"{type(task.model).__name__}; add a LoRA adapter to the model"
            )
        return follow(self, task, rng, notes=(_HIDES,))
