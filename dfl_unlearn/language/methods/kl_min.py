"""KL-min: gradient ascent on the forget set, with a KL penalty on the retain set.

Maini et al. (2024), *TOFU* [code]. Deviation: the divergence is a mean over answer
tokens; that code also includes prompts and padding, and so depends on them.
"""

from dataclasses import dataclass, field
from typing import ClassVar

from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.language.training.losses import (
    answer_cross_entropy,
    answer_kl_divergence,
)
from dfl_unlearn.language.training.shared_loop import (
    RETAINS,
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


@methods.register("kl-min")
@dataclass(frozen=True, kw_only=True)
class KlMin:
    """Gradient ascent with a KL penalty on the retain set; no certificate.

    Attributes:
        steps: Step count, batch size and optimizer.
        retain_weight: Weight of the KL divergence from the original model.
    """

    steps: TextSteps = field(default_factory=TextSteps)
    retain_weight: float = 1.0

    uses: ClassVar[frozenset[TaskPart]] = RETAINS

    def __post_init__(self) -> None:
        """Check the fields."""
        validate.number(retain_weight=self.retain_weight, at_least=0)

    def loss(self, step: TextStep) -> Tensor:
        """Return the weighted KL divergence minus the forget loss."""
        gone, kept = step.encode(step.forget), step.encode(step.retain)
        apart = answer_kl_divergence(step.reference(kept), step.logits(kept), kept)
        return self.retain_weight * apart - answer_cross_entropy(
            step.logits(gone), gone
        )

    def unlearn(self, task: LocalTask[TensorBatch], rng: RngTree) -> LocalOutcome:
        """Return the parameters after the steps."""
        return follow(self, task, rng)
