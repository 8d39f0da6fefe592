r"""One Kronecker-factored Fisher step away from a forget set; nothing bounds its error.

Per layer, :math:`A = \sum_r w_r a_r a_r^\top` of its inputs (the mean over positions)
and :math:`S = \sum_r w_r s_r s_r^\top` of the loss gradients in its outputs (the sum
over positions), as in ``models.curvature.kfac``. Each sample's label is drawn from the
model with a fixed per-sample random number, so that the same terms can be subtracted
later.

The step is :math:`v = (S \otimes A + \gamma I)^{-1} g`, where g is the forget set's
gradient. Early stopping acts like an l2 term of about 1/T, where T is the sum of the
learning rates, so the damping :math:`\gamma` is chosen among multiples of 1/T. Costs
are measured in per-sample gradients.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.models.curvature.kfac import factor_shape, summed_loss
from dfl_unlearn.models.curvature.kronecker_preconditioner import EIGH_PRODUCTS
from dfl_unlearn.models.curvature.objective_and_operators import Objective
from dfl_unlearn.models.curvature.stored.packed_symmetric import (
    pack_triangle,
    triangle_size,
    unpack_triangle,
)
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.layer_hooks import (
    MatrixLayer,
    linear_and_conv_layers,
    record_layer_inputs_outputs,
)

_CHUNK = 128
_DAMPINGS = 6.4 * 2 ** (-np.arange(20) / 2)  # times 1/T, largest first
_USUAL = 8  # index of the default damping
_TRUST = 0.6  # predicted rise of the retained loss, over the forget set's weight
# Median loss of flipped samples, relative to the loss of random guessing: ordinary
# samples stay below the first value; memorized ones count as unlearned at the second.
_MEMORIZED, _FORGOTTEN = 2.0, 3.0
_FURTHER = 3  # smaller dampings that may follow,
_GAIN = 0.015  # each if it flips this fraction of the forget set more


def kfac_layers(model: FlatModel) -> tuple[MatrixLayer, ...]:
    """Return the linear and convolutional layers; other parameters stay as they are."""
    return linear_and_conv_layers(model, skip_others=True)


def factor_dimensions(model: FlatModel) -> list[int]:
    """Return the dimensions of A and S of every layer, in storage order."""
    return [side for layer in kfac_layers(model) for side in factor_shape(layer)]


def check_each_layer_called_once(
    model: FlatModel, sample: Tensor, dtype: torch.dtype
) -> None:
    """Check that each layer is called once, batch first; ``sample`` is (1, ...)."""
    layers, theta = kfac_layers(model), torch.zeros(model.size, dtype=dtype)
    got = ""
    for count in (2, 3):
        try:
            with record_layer_inputs_outputs(layers) as calls:
                model.predict(theta.requires_grad_(), torch.cat([sample] * count))
        except UnsupportedModelError:
            got = "one that is called twice or never"
            break
        for name, (inputs, _) in calls.items():
            if len(inputs) != count:
                got = f"the layer {name!r}, whose first dimension is not the batch"
    if got:
        raise UnsupportedModelError(
            "model: must call each linear and convolutional layer once, batch first, "
            f"for stored Kronecker factors, got {got}; use newton-fisher"
        )


@dataclass(frozen=True, kw_only=True, eq=False)
class FactorSums:
    """The Kronecker factors of all layers, summed over a set of samples.

    Attributes:
        sums: Their concatenated upper triangles, float64.
        work: Cost of computing them, in per-sample gradients.
        gradient_products: Multiplications of one per-sample gradient.
    """

    sums: Tensor
    work: int
    gradient_products: int


def kronecker_factor_sums(
    objective: Objective, theta: Tensor, draws: Tensor
) -> FactorSums:
    """Sum the Kronecker factors over an objective's weighted samples.

    ``theta`` has the dtype in which the model is run. ``draws`` holds one number in
    [0, 1) per stored sample, shape ``(R,)``.
    """
    model, theta = objective.model, objective.placed(theta)
    layers = kfac_layers(model)
    totals = [theta.new_zeros(s, s).double() for s in factor_dimensions(model)]
    products = gradient_products = 0
    for chunk in _index_chunks(objective):
        x = as_float_inputs(objective.inputs[chunk].to(theta.device), theta.dtype)
        roots = torch.from_numpy(objective.weights)[chunk].sqrt().to(theta)
        with record_layer_inputs_outputs(layers) as calls:
            outputs = model.predict(theta.detach().requires_grad_(), x)
        labels = _sample_predictive_labels(outputs.detach().cpu(), draws[chunk])
        slopes = torch.autograd.grad(
            summed_loss(outputs, labels.to(theta.device)),
            [calls[layer.name][1] for layer in layers],
            materialize_grads=True,
        )
        products = gradient_products = 0
        for k, (layer, slope) in enumerate(zip(layers, slopes, strict=True)):
            a, s = (
                layer.positions(calls[layer.name][0]),
                layer.outputs_by_position(slope),
            )
            positions = a.shape[1]
            for total, values in (
                (totals[2 * k], a / math.sqrt(positions)),
                (totals[2 * k + 1], s),
            ):
                flat = (values * roots[:, None, None]).flatten(0, 1)
                total += flat.T @ flat
                products += positions * triangle_size(len(total))
            gradient_products += 3 * positions * layer.weight.size
    return FactorSums(
        sums=torch.cat([pack_triangle(total.cpu()) for total in totals]),
        work=math.ceil(objective.rows * (1 + products / gradient_products)),
        gradient_products=gradient_products,
    )


@dataclass(frozen=True, kw_only=True, eq=False)
class KfacStep:
    """A step away from a forget set.

    Attributes:
        move: Shape ``(P,)``, float64.
        work: Cost of computing it, in per-sample gradients.
        memorized: Whether its length was chosen to misclassify memorized samples.
    """

    move: Tensor
    work: int
    memorized: bool


def kfac_step_and_cost(
    forget: Objective,
    theta: Tensor,
    retained: FactorSums,
    *,
    retained_weight: float,
    step_sizes: float,
) -> KfacStep:
    """Return the step and its cost.

    The damping is lowered until the step leaves the trust region. A step *flips* a
    forget sample if it misclassifies it and ``theta`` does not. Consider the samples
    flipped by the step that flips the most. If their median loss can rise far above
    that of random guessing, they were memorized, like a backdoor. Then the shortest
    step that raises it that far is taken, or a slightly longer one as long as it flips
    more samples. Otherwise a default damping is used.

    ``forget`` has the weights that it had in the sums. ``retained_weight`` is the
    retain set's total, and ``step_sizes`` is T, the sum of the learning rates of
    training.
    """
    model, weight = forget.model, float(forget.weights.sum())
    share = weight / retained_weight
    gradient = share * replace(forget, weights=forget.weights / weight).gradient(theta)
    inverse = _KroneckerSolver(model, retained.sums / retained_weight, gradient)
    moves: list[Tensor] = []
    for damping in _DAMPINGS / step_sizes + model.l2:
        move = inverse.solve_with_damping(damping)
        rise = float(gradient @ move - damping * move @ move) / 2
        if moves and rise > _TRUST * share:
            break
        moves.append(move)
    passes = 0 if model.loss_name == "squared-error" else len(moves) + 1
    products = inverse.products + len(moves) * inverse.solve_products
    work = forget.rows * (1 + passes / 3) + products / retained.gradient_products
    index = _step_for_memorized(forget, theta, moves)
    move = moves[min(_USUAL, len(moves) - 1) if index is None else index]
    return KfacStep(move=move, work=math.ceil(work), memorized=index is not None)


class _KroneckerSolver:
    """Applies the damped inverse Kronecker products to one gradient."""

    def __init__(self, model: FlatModel, sums: Tensor, gradient: Tensor) -> None:
        sides = factor_dimensions(model)
        triangles = sums.split([triangle_size(side) for side in sides])
        bases = [
            torch.linalg.eigh(unpack_triangle(triangle, side))
            for triangle, side in zip(triangles, sides, strict=True)
        ]
        self._size, self._blocks = model.size, []
        self.solve_products = 0
        for k, layer in enumerate(kfac_layers(model)):
            (of_a, inputs), (of_s, outputs) = bases[2 * k : 2 * k + 2]
            rotated = outputs.T @ layer.matrix(gradient) @ inputs
            values = torch.outer(of_s.clamp_min(0), of_a.clamp_min(0))
            self._blocks.append((layer, inputs, outputs, rotated, values))
            self.solve_products += rotated.numel() * sum(rotated.shape)
        self.products = self.solve_products + EIGH_PRODUCTS * sum(s**3 for s in sides)

    def solve_with_damping(self, damping: float) -> Tensor:
        move = torch.zeros(self._size, dtype=torch.float64)
        for layer, inputs, outputs, rotated, values in self._blocks:
            layer.write_matrix_(
                outputs @ (rotated / (values + damping)) @ inputs.T, move
            )
        return move


def _step_for_memorized(
    forget: Objective, theta: Tensor, moves: list[Tensor]
) -> int | None:
    """Return the index of the step that removes memorized samples; None if none are."""
    if forget.model.loss_name == "squared-error":
        return None
    labels = forget.labels[torch.from_numpy(forget.weights > 0)]

    @torch.no_grad()
    def logits(move: Tensor | float) -> Tensor:
        params = forget.placed((theta + move).to(theta.dtype))
        parts = (forget.inputs[chunk] for chunk in _index_chunks(forget))
        return torch.cat([forget.model.predict(params, x) for x in parts]).cpu()

    after = torch.stack([logits(move) for move in moves])
    flips = (logits(0.0).argmax(1) == labels) & (after.argmax(2) != labels)
    counts = flips.sum(dim=1)
    flipped = flips[counts.argmax()]
    if not flipped.any():
        return None
    losses = -after.log_softmax(2)[:, torch.arange(len(labels)), labels]
    levels = losses[:, flipped].median(dim=1).values / math.log(after.shape[2])
    if not levels.max() >= _MEMORIZED:
        return None
    first = int((levels >= levels.max().clamp_max(_FORGOTTEN)).nonzero()[0])
    last = min(first + _FURTHER, len(moves) - 1)
    gains = counts.diff() > _GAIN * len(labels)
    return next((index for index in range(first, last) if not gains[index]), last)


def _index_chunks(objective: Objective) -> Iterator[Tensor]:
    yield from torch.from_numpy(np.flatnonzero(objective.weights > 0)).split(_CHUNK)


def _sample_predictive_labels(outputs: Tensor, draws: Tensor) -> Tensor:
    """Draw labels from ``predictive_label_probabilities``."""
    if outputs.ndim == 1:
        return outputs + 1
    below = outputs.double().softmax(dim=1).cumsum(dim=1) < draws[:, None]
    return below.sum(dim=1).clamp_max(outputs.shape[1] - 1)
