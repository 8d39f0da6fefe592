"""Comparison of a custom loss with the mean of its per-sample values.

Our kernels weight and sum per-sample losses. That is the user's loss only if it is such
a mean, which class weights, ``reduction="sum"`` and losses over pairs of samples are
not. The probe batches are synthetic, so the result depends on no peer's samples.
"""

import copy
import logging
import math
from collections.abc import Iterator
from itertools import product

import torch
from torch import Tensor

from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.models.losses import CustomLoss, Loss
from dfl_unlearn.models.modules.initialization import global_generators_used
from dfl_unlearn.rng import RngTree

_log = logging.getLogger(__name__)

_ROWS = 7  # besides one sample of each class
_MOST_NUMBERS = 2**22  # of a probe's outputs
_ROUNDING = 1e-4  # relative
_MARGINS = (3.0, 8.0, 16.0)  # lead of the favoured class's logit over the others
_SAME_SUM = 1e-6  # relative difference of the same terms in another order


def probe_loss(
    loss: CustomLoss, outputs: Tensor, labels: Tensor, num_classes: int
) -> None:
    """Set the loss's attributes; of the arguments, only shapes and dtypes matter.

    Raises:
        InvalidArgumentError: If samples are coupled only because a column of outputs
            is broadcast against the labels.
    """
    probes = list(probe_batches(outputs, labels, num_classes))
    loss.coupling, loss.one_at_a_time, loss.needs_pairs = "", False, False
    loss.random = _draws_random_numbers(loss, probes)
    if _agree_on(loss.of_batch, loss.of_batch, *probes[0]) is False:
        _log.warning(
            "loss: gives different values for the same arguments, so the seed does not "
            "determine the run; draw from the global generator, as torch.randn_like "
            "does, and keep no state"
        )

    def agree(first: Loss, second: Loss) -> bool:
        results = [_agree_on(first, second, *probe) for probe in probes]
        return True in results and False not in results

    def has_gradient(function: Loss) -> bool:
        results = [_value_and_gradient(function, *probe) for probe in probes]
        return any(result is not None and bool(result[1].any()) for result in results)

    def mean_alone(outputs: Tensor, labels: Tensor) -> Tensor:
        return loss.of_single_samples(outputs, labels).mean()

    def unreduced(outputs: Tensor, labels: Tensor) -> Tensor:
        return loss(outputs, labels).mean()

    def unreduced_alone(outputs: Tensor, labels: Tensor) -> Tensor:
        return torch.cat(
            list(map(loss, outputs.split(1), labels.split(1), strict=True))
        ).mean()

    def squeezed(outputs: Tensor, labels: Tensor) -> Tensor:
        return loss.of_batch(outputs[:, 0], labels)

    def with_column(outputs: Tensor, labels: Tensor) -> Tensor:
        return loss.of_batch(outputs, labels[:, None])

    scalar = loss.raw(outputs, labels).ndim == 0
    # A random loss draws differently for a sample alone, so nothing can be compared.
    compared = [] if loss.random else probes
    coupled = False in [_agree_on(unreduced, unreduced_alone, *p) for p in compared]
    column = outputs.shape[1:] == (1,) and labels.ndim == 1
    suspect = column and not loss.random and not agree(loss.of_batch, mean_alone)
    if suspect and (agree(squeezed, mean_alone) or agree(with_column, mean_alone)):
        raise InvalidArgumentError(
            "loss: its values must be the same for a sample alone and in a batch, got "
            "different ones; a column (B, 1) minus labels (B,) broadcasts to a matrix: "
            "use outputs.squeeze(-1)"
        )
    loss.one_at_a_time = scalar or coupled
    # No probe can show that a function always takes the mean, or know which values of
    # a mask are ignored. Calling the loss itself is right in any case.
    masks = not num_classes and not labels.is_floating_point()
    if loss.random:
        loss.coupling = "a loss that draws random numbers"
    elif loss.one_at_a_time or masks or not agree(loss.of_batch, unreduced):
        loss.coupling = "a loss with its own reduction"
    loss.needs_pairs = has_gradient(loss.of_batch) and not has_gradient(mean_alone)


def _draws_random_numbers(
    loss: CustomLoss, probes: list[tuple[Tensor, Tensor]]
) -> bool:
    """Return whether the loss uses a global generator, which ``random`` would hide."""
    return loss.random or bool(
        global_generators_used(
            lambda: [_value_and_gradient(loss.of_batch, *probe) for probe in probes]
        )
    )


def reads_class_scores(
    loss: CustomLoss, outputs: Tensor, num_classes: int, *, confident: bool = True
) -> bool:
    """Return whether a loss rewards the output that a label selects; True if in doubt.

    Reconstructions and embeddings fail this test: their loss stays the same if the
    classes are renamed. Only the shape of ``outputs`` matters. A truncated loss is
    flat unless the outputs favour a class strongly, which ``confident`` also tries.
    """
    probes = list(
        probe_batches(outputs, torch.zeros(1, dtype=torch.int64), num_classes)
    )
    loss = copy.copy(loss)
    loss.random = _draws_random_numbers(loss, probes)

    def renamed(outputs: Tensor, labels: Tensor) -> Tensor:
        return loss.of_batch(outputs, (labels + 1) % num_classes)

    if outputs.ndim != 2 or outputs.shape[1] == 1:
        results = [_agree_on(loss.of_batch, renamed, *probe) for probe in probes]
        return False in results or True not in results
    # Probabilities lie in the domain of every loss. Each row favours its label.
    labels = torch.arange(2 * num_classes) % num_classes
    favoured = (labels[:, None] == torch.arange(outputs.shape[1])).float()
    candidates = [(3.0 * favoured).softmax(1)]
    for margin in _MARGINS if confident else ():
        logits = margin * favoured
        candidates += [logits, logits.softmax(1), logits.log_softmax(1)]
    for scores in candidates:
        right, wrong = (
            _value_and_gradient(function, scores, labels)
            for function in (loss.of_batch, renamed)
        )
        if right is None or wrong is None:
            if scores is candidates[0]:
                return True
            continue  # it lies outside the loss's domain
        penalty = wrong[0] - right[0]
        if penalty.abs() > _SAME_SUM * right[0].abs():
            return bool(penalty > 0)
    return False


def probe_batches(
    outputs: Tensor, labels: Tensor, num_classes: int
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield batches in the domains that losses have: any numbers, or probabilities."""
    generator = RngTree(0).torch("init")
    width = max(1, math.prod(outputs.shape[1:]))
    rows = num_classes + min(_ROWS, max(2, _MOST_NUMBERS // width))
    shape = rows, *labels.shape[1:]
    if labels.is_floating_point():
        uniform = torch.rand(shape, generator=generator, dtype=labels.dtype)
        targets = [uniform, uniform.round(), 1 + 10 * uniform]
    else:  # class weights may sum to the batch size in one batch, but not in all
        classes = max(num_classes, 2)
        every = (
            torch.randperm(math.prod(shape), generator=generator).view(shape) % classes
        )
        drawn = torch.randint(classes, shape, generator=generator)
        targets = [every, drawn, drawn.minimum(every), torch.zeros_like(every)]
    normal = torch.randn(rows, *outputs.shape[1:], generator=generator)
    return product([normal, normal.sigmoid()], targets)


def _agree_on(
    first: Loss, second: Loss, outputs: Tensor, labels: Tensor
) -> bool | None:
    """Compare two losses and their gradients; None if the first is undefined here."""
    expected = _value_and_gradient(first, outputs, labels)
    if expected is None:
        return None
    actual = _value_and_gradient(second, outputs, labels)
    return actual is not None and all(
        (a - b).norm() <= _ROUNDING * b.norm()
        for a, b in zip(actual, expected, strict=True)
    )


@torch.enable_grad()
def _value_and_gradient(
    function: Loss, outputs: Tensor, labels: Tensor
) -> tuple[Tensor, Tensor] | None:
    leaf = outputs.clone().requires_grad_()
    try:
        value = function(leaf, labels)
        (gradient,) = torch.autograd.grad(value, leaf, materialize_grads=True)
    except Exception:  # the user's loss, outside its domain
        return None
    finite = value.isfinite() and gradient.isfinite().all()
    return (value.detach(), gradient) if finite else None
