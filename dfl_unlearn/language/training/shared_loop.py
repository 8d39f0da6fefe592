"""The training loop shared by the language methods, which differ only in their loss."""

from dataclasses import dataclass, field
from typing import ClassVar, Protocol

import torch
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.errors import InvalidHyperparameterError
from dfl_unlearn.language.models import LanguageModel, sequence_log_likelihood
from dfl_unlearn.language.text_records import Text
from dfl_unlearn.language.texts import Encoded
from dfl_unlearn.language.training.losses import answer_cross_entropy
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.single_model.interface import (
    LocalOutcome,
    LocalTask,
    TaskPart,
    check_task,
)
from dfl_unlearn.unlearning.single_model.optimizers import LocalOptimizer
from dfl_unlearn.unlearning.single_model.task_device import on_task_device
from dfl_unlearn.unlearning.single_model.workspace import LocalWork

FORGETS: frozenset[TaskPart] = frozenset({"texts", "forget_inputs"})
RETAINS: frozenset[TaskPart] = FORGETS | {"retain_inputs"}
_RETAINED, _DRAWN = 1, 32  # draw indices; see LocalWork.generator


@dataclass(frozen=True, kw_only=True)
class TextSteps:
    """Optimization settings of a language unlearning method.

    Attributes:
        count: Number of steps.
        batch_size: Texts per step from each of the forget and retain sets.
        optimizer: The optimizer.
        clip_norm: Bound on the gradient norm of a step.
    """

    count: int = 30
    batch_size: int = 8
    optimizer: LocalOptimizer = field(
        default_factory=lambda: LocalOptimizer(kind="adamw", learning_rate=5e-4)
    )
    clip_norm: float = 1.0

    def __post_init__(self) -> None:
        """Check the fields."""
        wrong = InvalidHyperparameterError
        validate.integer(
            count=self.count, batch_size=self.batch_size, at_least=1, error=wrong
        )
        validate.of_type(LocalOptimizer, optimizer=self.optimizer)
        validate.number(clip_norm=self.clip_norm, above=0, error=wrong)


class TextMethod(Protocol):
    """An unlearning method for language models that minimizes a loss."""

    uses: ClassVar[frozenset[TaskPart]]

    @property
    def steps(self) -> TextSteps:
        """The optimization settings."""
        ...

    def loss(self, step: TextStep) -> Tensor | None:
        """Return the loss to minimize, or None to stop before this step."""
        ...


class Before:
    """The frozen original model, with cached answer likelihoods."""

    def __init__(self, model: LanguageModel, params: Tensor) -> None:
        """Store the original parameters, ``(P,)``, which must not be modified."""
        self.model = model
        self._named = model.named(params)
        self._known: dict[tuple[int, bytes], Tensor] = {}

    @torch.no_grad()
    def logits(self, batch: Encoded) -> Tensor:
        """Return its logits, ``(B, T - 1, V)``."""
        return self.model.logits(self._named, batch)

    @torch.no_grad()
    def hidden(self, batch: Encoded, layer: int) -> Tensor:
        """Return its hidden states, ``(B, T, d)``."""
        return self.model.hidden(self._named, batch, layer)

    def likelihood(self, batch: Encoded) -> Tensor:
        """Return the log-likelihood of every answer, ``(B,)``."""
        if batch.pixels is not None:
            return sequence_log_likelihood(self.logits(batch), batch)
        ends = batch.lengths.tolist()
        begins = (batch.lengths - batch.counted.sum(dim=1)).tolist()
        names = [
            (begin, row[:end].tobytes())
            for begin, end, row in zip(begins, ends, batch.ids.numpy(), strict=True)
        ]
        new = [row for row, name in enumerate(names) if name not in self._known]
        if new:
            part = batch.take(torch.tensor(new))
            found = sequence_log_likelihood(self.logits(part), part)
            self._known |= zip((names[row] for row in new), found, strict=True)
        return torch.stack([self._known[name] for name in names])


class TextStep:
    """The input of a loss: a step's texts, the current and the original model.

    Attributes:
        model: The model.
        forget: Texts from the forget set.
        retain: Equally many from the retain set; empty if the method may not read it.
        number: Index of the step, from 0.
    """

    def __init__(
        self,
        work: LocalWork,
        before: Before,
        forget: list[Text],
        *,
        alone: bool = False,
    ) -> None:
        """Begin a step.

        With ``alone`` the retain set has separate steps, so its loss is 0 here.
        """
        self.model = before.model
        self.forget = forget
        self.number = work.steps
        self._work, self._before, self._alone = work, before, alone
        self.retain = self._sample_retain_texts(len(forget))

    def encode(self, texts: list[Text]) -> Encoded:
        """Return texts as tokens."""
        return self.model.encoder.encode(texts)

    def logits(self, batch: Encoded) -> Tensor:
        """Return the model's differentiable logits, ``(B, T - 1, V)``."""
        self._work.sample_gradients += len(batch)
        return self.model.logits(self._work.leaves, batch)

    def reference(self, batch: Encoded) -> Tensor:
        """Return the original model's logits."""
        return self._before.logits(batch)

    @torch.no_grad()
    def base_logits(self, batch: Encoded) -> Tensor:
        """Return the logits of the model as it was built, before any peer trained."""
        start = self.model.start
        if start is None:
            start = self.model.init(RngTree(0))
        return self.model.logits(self.model.named(start.to(self._work.flat)), batch)

    def hidden(self, batch: Encoded, layer: int) -> Tensor:
        """Return the model's differentiable hidden states, ``(B, T, d)``."""
        self._work.sample_gradients += len(batch)
        return self.model.hidden(self._work.leaves, batch, layer)

    def hidden_before(self, batch: Encoded, layer: int) -> Tensor:
        """Return the original model's hidden states."""
        return self._before.hidden(batch, layer)

    def gains(self, batch: Encoded) -> Tensor:
        """Return each answer's log-likelihood minus its original one, ``(B,)``."""
        now = sequence_log_likelihood(self.logits(batch), batch)
        return now - self._before.likelihood(batch)

    def retained_loss(self) -> Tensor:
        """Return the cross-entropy of the retain texts."""
        if self._alone or self._work.task.forget_only:
            return self._work.flat.new_zeros(())
        batch = self.encode(self.retain)
        return answer_cross_entropy(self.logits(batch), batch)

    def generator(self, *, each_step: bool = True) -> torch.Generator:
        """Return a random generator for this step, or one shared by all steps."""
        number = self.number if each_step else 0
        return self._work.generator(round=number, draw=_DRAWN)

    def _sample_retain_texts(self, count: int) -> list[Text]:
        data = self._work.task.retain
        if data is None or not len(data):
            return []
        generator = self._work.generator(round=self.number, draw=_RETAINED)
        order = torch.randperm(len(data), generator=generator)[:count]
        return self.model.texts_of(TensorBatch(data.inputs[order], data.labels[order]))


@on_task_device
def follow(
    method: TextMethod,
    task: LocalTask[TensorBatch],
    rng: RngTree,
    *,
    mask: Tensor | None = None,
    notes: tuple[str, ...] = (),
) -> LocalOutcome:
    """Run a method's optimization steps; the result has no certificate.

    The task's model must be a ``LanguageModel``. ``mask``, bool ``(P,)``, selects the
    parameters that may change (None: all), and ``notes`` go into the report. The
    outcome's ``info`` holds the digest of the frozen weights before and after.
    """
    check_task(method, task)
    model = task.model
    assert isinstance(model, LanguageModel)
    digest = model.backbone_digest()
    work = LocalWork(task, rng, mask=mask)
    before = Before(model, task.params)
    steps = method.steps
    optimizer = work.optimizer(steps.optimizer, fused=True)
    seen: list[float] = []
    going, epoch = bool(task.forget_size), 0
    while going and work.steps < steps.count and not work.spent():
        assert task.forget is not None
        for rows in work.batches(task.forget, steps.batch_size, epoch=epoch):
            loss = method.loss(TextStep(work, before, model.texts_of(rows)))
            if loss is None or work.steps >= steps.count:
                going = False
                break
            seen.append(float(loss.detach()))
            gradient = work.gradient(loss, 0)
            work.step(optimizer, gradient, "forget", clip_norm=steps.clip_norm)
        epoch += 1
    return work.outcome(
        trace={"loss": seen},
        info={
            "backbone_sha256_before": digest,
            "backbone_sha256_after": model.backbone_digest(),
        },
        notes=notes + _rising_loss_note(seen, task.peer),
    )


def _rising_loss_note(seen: list[float], peer: int) -> tuple[str, ...]:
    """Return a note if the loss rose sharply instead of falling."""
    # Batches differ, so a small rise means nothing.
    if not seen or seen[-1] <= 2 * abs(seen[0]) + 2:
        return ()
    return (
        f"the loss of peer {peer} rose from {seen[0]:.3g} to {seen[-1]:.3g} in "
        f"{len(seen)} steps that should have lowered it: the model may be ruined; "
        "lower steps.optimizer.learning_rate",
    )
