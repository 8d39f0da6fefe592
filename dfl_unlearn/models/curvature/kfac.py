r"""Kronecker-factored Fisher information of linear and convolutional layers.

Martens and Grosse, *Optimizing Neural Networks with Kronecker-factored Approximate
Curvature* (2015) [partial], and Grosse and Martens, *A Kronecker-factored approximate
Fisher matrix for convolution layers* (2016) [partial].

======================  ==========================================================
symbol                  name here
======================  ==========================================================
:math:`\bar a`          input of a layer's matrix, with a 1 appended for a bias
:math:`g`               gradient of a sample's loss in the layer's output
:math:`A`, :math:`G`    ``inputs`` and ``outputs`` of ``KroneckerBlock``
:math:`\pi`             ``factored_damping_ratio``
:math:`\lambda+\eta`    l2 and damping
======================  ==========================================================

With sample weights w, their sum S and T positions per sample (1 for a linear layer on
vectors, the output pixels for a convolution):

.. math::
   A = \sum_r \tfrac{w_r}{S} \sum_t \bar a_{rt} \bar a_{rt}^\top, \qquad
   G = \sum_r w_r \tfrac1T \sum_t E[g_{rt} g_{rt}^\top], \qquad
   \hat H_l = (A + \pi \sqrt{d}\, I) \otimes (G + \sqrt{d} / \pi\, I),

Here d is l2 plus damping, and :math:`\pi^2` is the mean eigenvalue of A over that of G.
The product approximates the layer's block of the Fisher information. It is exact for
one sample with one position; otherwise it treats inputs and gradients as independent,
and the error is unbounded. The expectation over the model's labels is exact
(``models.curvature.objective_and_operators``), whereas the paper samples one label.
"""

from dataclasses import dataclass
from math import sqrt

import torch
from torch import Tensor
from torch.nn import functional

from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.models.curvature.dense import MAX_DENSE, checked_cholesky
from dfl_unlearn.models.curvature.objective_and_operators import (
    Objective,
    check_labels_can_be_sampled,
    iter_small_float64_batches,
    predictive_label_probabilities,
)
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.layer_hooks import (
    MatrixLayer,
    linear_and_conv_layers,
    record_layer_inputs_outputs,
)


@dataclass(frozen=True, kw_only=True, eq=False)
class KroneckerBlock:
    """One layer's damped factors, with their Cholesky factors.

    ``inputs`` is A ``(a, a)`` and ``outputs`` is G ``(b, b)``; both are float64 and
    include their part of the damping.
    """

    layer: MatrixLayer
    inputs: Tensor
    outputs: Tensor
    inputs_factor: Tensor
    outputs_factor: Tensor

    @classmethod
    def of(
        cls, layer: MatrixLayer, a: Tensor, g: Tensor, *, l2: float, damping: float
    ) -> KroneckerBlock:
        """Damp and factorize a layer's factors A ``(a, a)`` and G ``(b, b)``."""
        root, pi = sqrt(l2 + damping), factored_damping_ratio(a, g)
        a = a + pi * root * torch.eye(len(a), dtype=torch.float64)
        g = g + root / pi * torch.eye(len(g), dtype=torch.float64)
        what = f"the Kronecker factor of layer {layer.name or 'itself'!r}"
        return cls(
            layer=layer,
            inputs=a,
            outputs=g,
            inputs_factor=checked_cholesky(a, what, damping),
            outputs_factor=checked_cholesky(g, what, damping),
        )


@dataclass(frozen=True, kw_only=True, eq=False)
class KfacFisher:
    """A Kronecker product per layer, with damping split between its factors.

    The blocks cover all ``size`` parameters. ``rows`` counts the per-sample gradients
    computed.
    """

    blocks: tuple[KroneckerBlock, ...]
    size: int
    rows: int

    @classmethod
    def at(cls, objective: Objective, theta: Tensor, *, damping: float) -> KfacFisher:
        """Return the factors at ``theta`` ``(P,)``; ``damping`` is added to l2."""
        model, home = objective.model, theta.device
        theta = objective.placed(theta).double()
        layers = require_kfac_layers(model)
        sides = [factor_shape(layer) for layer in layers]
        inputs = [theta.new_zeros(a, a) for a, _ in sides]
        outputs = [theta.new_zeros(b, b) for _, b in sides]
        total = float(objective.weights.sum())
        rows = 0
        for x, _, w in iter_small_float64_batches(objective, theta.device):
            with record_layer_inputs_outputs(layers) as calls:
                given = model.predict(theta.detach().requires_grad_(), x)
            for a, layer in zip(inputs, layers, strict=True):
                a += _weighted_second_moment(
                    layer.positions(calls[layer.name][0]), w / total
                )
            written = [calls[layer.name][1] for layer in layers]
            for label, share in predictive_label_probabilities(model, given):
                slopes = torch.autograd.grad(
                    summed_loss(given, label),
                    written,
                    retain_graph=True,
                    materialize_grads=True,
                )
                rows += len(x)
                for g, layer, slope in zip(outputs, layers, slopes, strict=True):
                    at = layer.outputs_by_position(slope)
                    g += _weighted_second_moment(at, w * share / at.shape[1])
        return cls(
            blocks=tuple(
                KroneckerBlock.of(
                    layer, a.to(home), g.to(home), l2=model.l2, damping=damping
                )
                for layer, a, g in zip(layers, inputs, outputs, strict=True)
            ),
            size=model.size,
            rows=rows,
        )

    @property
    def num_floats(self) -> int:
        """Number of floats to all-reduce: the total size of the factors."""
        return sum(len(b.inputs) ** 2 + len(b.outputs) ** 2 for b in self.blocks)

    def __matmul__(self, vector: Tensor) -> Tensor:
        """Return the damped products times a vector, shape ``(P,)`` float64."""
        result = torch.empty(self.size, dtype=torch.float64)
        for block in self.blocks:
            layer = block.layer
            layer.write_matrix_(
                block.outputs @ layer.matrix(vector) @ block.inputs, result
            )
        return result

    def solve(self, vector: Tensor) -> Tensor:
        """Return the inverse products times a vector, shape ``(P,)``."""
        result = torch.empty(self.size, dtype=torch.float64)
        for block in self.blocks:
            given = block.layer.matrix(vector)
            half = torch.cholesky_solve(given, block.outputs_factor)
            whole = torch.cholesky_solve(half.T, block.inputs_factor).T
            block.layer.write_matrix_(whole, result)
        return result


def require_kfac_layers(model: FlatModel) -> tuple[MatrixLayer, ...]:
    """Return a model's layers, or raise if K-FAC does not support it."""
    check_labels_can_be_sampled(model, "model")
    layers = linear_and_conv_layers(model)
    for layer in layers:
        if max(factor_shape(layer)) > MAX_DENSE:
            raise UnsupportedModelError(
                f"model: layer {layer.name or 'itself'!r} must have <= {MAX_DENSE} "
                f"inputs and outputs for dense Kronecker factors, got "
                f"{factor_shape(layer)}; use curvature='diag_fisher'"
            )
    return layers


def factored_damping_ratio(a: Tensor, g: Tensor) -> float:
    """Return pi: the root of A's mean eigenvalue over G's, 1 where one of them is 0."""
    mean_a, mean_g = float(a.trace()) / len(a), float(g.trace()) / len(g)
    return sqrt(mean_a / mean_g) if mean_a > 0 and mean_g > 0 else 1.0


def factor_shape(layer: MatrixLayer) -> tuple[int, int]:
    """Return the dimensions of A and G."""
    outputs = layer.weight.shape[0]
    return layer.weight.size // outputs + (layer.bias is not None), outputs


def summed_loss(outputs: Tensor, labels: Tensor) -> Tensor:
    """Return the summed loss of the outputs of ``predict``.

    Samples are independent, so the gradient in a layer's outputs is the per-sample
    gradient.
    """
    if labels.is_floating_point():
        return 0.5 * (outputs - labels).square().sum()
    return functional.cross_entropy(outputs, labels, reduction="sum")


def _weighted_second_moment(values: Tensor, weights: Tensor) -> Tensor:
    """Return sum_r w_r sum_t v_rt v_rt' for values ``(B, T, n)``, shape ``(n, n)``."""
    flat = values.flatten(0, 1)
    scaled = (values * weights[:, None, None]).flatten(0, 1)
    return flat.T @ scaled
