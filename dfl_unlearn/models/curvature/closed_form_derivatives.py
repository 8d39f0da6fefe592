"""Closed-form gradients and Hessian products of linear models.

A gradient takes two matrix products with the inputs. NumPy is used because its products
are about twice as fast as torch's on some CPUs, and its elementwise operations cost a
fifth on the small batches of a token visit. All values are float64.
"""

from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core.array_types import Floats
from dfl_unlearn.models.sequential.layout_and_mlp_recognition import (
    LinearLayer,
    LossName,
)

Chunks = Iterable[tuple[Tensor, Tensor, Tensor]]
"""A re-iterable of (inputs, labels, weights) chunks."""


class LinearClosedForms:
    """Closed forms for one linear layer; inputs are ``(B, ...)``, vectors ``(P,)``."""

    def __init__(self, layer: LinearLayer, loss: LossName) -> None:
        """Locate the weight and bias in the flat vector."""
        w, b = layer.weight, layer.bias
        self.loss, self._shape = loss, w.shape
        self._weight = slice(w.offset, w.offset + w.size)
        self._bias = None if b is None else slice(b.offset, b.offset + b.size)

    @np.errstate(all="ignore")
    def gradient(self, theta: Floats, chunks: Iterable[Iterable[Any]]) -> Floats:
        """Return the gradient of the weighted sum of losses; chunks are arrays."""
        total = np.zeros(len(theta))
        for x, y, w in chunks:
            slope = self.to_output_gradient(self.probabilities(x, theta), y)
            slope *= w[:, None]
            self.accumulate_param_gradient(total, slope, x)
        return total

    @np.errstate(all="ignore")
    def fast_cross_entropy_gradient(
        self, theta: Floats, chunks: Iterable[Iterable[Any]]
    ) -> Floats:
        """Return ``gradient`` for cross-entropy, up to rounding, in half the time.

        Outputs are stored class by class, so that the softmax vectorizes well.
        """
        total, weight = np.zeros(len(theta)), theta[self._weight].reshape(self._shape)
        for x, y, w in chunks:
            x = x.reshape(-1, self._shape[1])
            z = weight @ x.T
            if self._bias is not None:
                z += theta[self._bias, None]
            z -= z.max(axis=0)
            np.exp(z, out=z)
            z *= w / z.sum(axis=0)
            z[y, np.arange(len(y))] -= w
            total[self._weight] += (z @ x).ravel()
            if self._bias is not None:
                total[self._bias] += z.sum(axis=1)
        return total

    def outputs(self, x: Floats, vector: Floats) -> Floats:
        """Return the layer's outputs with a vector as parameters, ``(B, out)``."""
        weight = vector[self._weight].reshape(self._shape)
        z: Floats = x.reshape(-1, self._shape[1]) @ weight.T
        if self._bias is not None:
            z += vector[self._bias]
        return z

    def probabilities(self, x: Floats, theta: Floats) -> Floats:
        """Return class probabilities, P(label 1), or regression predictions."""
        z = self.outputs(x, theta)
        if self.loss == "cross-entropy":
            return torch.from_numpy(z).softmax(1).numpy()
        if self.loss == "binary-logistic":
            return torch.from_numpy(z).sigmoid().numpy()
        return z

    def to_output_gradient(self, p: Floats, y: NDArray[Any]) -> Floats:
        """Convert probabilities to loss gradients in the outputs, in place."""
        if self.loss == "cross-entropy":
            p[np.arange(len(y)), y] -= 1
        else:
            p -= y[:, None]
        return p

    def accumulate_param_gradient(
        self, target: Floats, outer: Floats, x: Floats
    ) -> None:
        """Add outer' x (and its column sums for the bias) to ``target``."""
        weight = target[self._weight].reshape(self._shape)
        weight += (x.reshape(-1, self._shape[1]).T @ outer).T
        if self._bias is not None:
            target[self._bias] += torch.from_numpy(outer).sum(0).numpy()


class LinearCurvature:
    """Curvature of a linear model at one point, with cached probabilities."""

    @np.errstate(all="ignore")
    def __init__(self, forms: LinearClosedForms, chunks: Chunks, theta: Tensor) -> None:
        """Compute the probabilities of every chunk."""
        self._forms, self._chunks, self._size = forms, chunks, len(theta)
        self._probabilities = [
            torch.from_numpy(forms.probabilities(x.numpy(), theta.numpy()))
            for x, _, _ in chunks
        ]

    def product(self, vector: Tensor) -> Tensor:
        """Return the data term's Hessian times a vector, ``(P,)``."""

        def terms() -> Iterator[tuple[Tensor, Tensor, Tensor]]:
            for (x, _, w), p in zip(self._chunks, self._probabilities, strict=True):
                u = torch.from_numpy(self._forms.outputs(x.numpy(), vector.numpy()))
                if self._forms.loss == "cross-entropy":
                    u = p * (u - (p * u).sum(dim=1, keepdim=True))
                elif self._forms.loss == "binary-logistic":
                    u = p * (1 - p) * u
                yield x, u, w

        return self._weighted_sum(terms())

    def diagonal(self) -> Tensor:
        """Return the diagonal of the data term's Hessian, ``(P,)``.

        For these models it is that of the true Fisher information as well.
        """
        plain = self._forms.loss == "squared-error"
        return self._weighted_sum(
            (x.square(), torch.ones_like(p) if plain else p * (1 - p), w)
            for (x, _, w), p in zip(self._chunks, self._probabilities, strict=True)
        )

    @np.errstate(all="ignore")
    def _weighted_sum(self, terms: Chunks) -> Tensor:
        """Return the sum over samples of weight times factor times input."""
        total = torch.zeros(self._size, dtype=torch.float64)
        for x, factors, w in terms:
            outer = factors.mul_(w[:, None])
            self._forms.accumulate_param_gradient(
                total.numpy(), outer.numpy(), x.numpy()
            )
        return total
