r"""Ridge regression from integer sums, which are the same in any order of summation.

Features are truncated to a fixed-point grid, so :math:`A = X^\top X` and
:math:`C = Y^\top X` are integers. Subtracting a forget set's sums therefore gives the
retain set's sums bit for bit, and :math:`W = (C/n)(A/n + \lambda I)^{-1}` is the model
that retraining gives (``docs/derivations.md`` D28).

Costs are measured in per-sample gradients of 2 P multiplications each.
"""

import math
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.errors import DataError, NumericalError
from dfl_unlearn.models.curvature.stored.packed_symmetric import (
    pack_triangle,
    triangle_size,
    unpack_triangle,
)

_STEPS = 2**16  # grid steps up to the public bound on a feature
_LARGEST = 2**20  # grid steps that a feature may have
_CHUNK = 4096  # this many products of 40 bits add up exactly in float64
_DIGITS = 2.0 ** np.arange(-32, 48, 16)  # a regression target is written in base 2^16


@dataclass(frozen=True, kw_only=True, eq=False)
class RidgeSums:
    """Sufficient statistics of least squares with d features; all int64.

    Attributes:
        gram: Upper triangle of X'X, shape ``(1, d (d + 1) / 2)``, or one row per class.
        cross: Y'X, shape ``(K, d)``; Y holds one-hot labels, or a target's K digits.
    """

    gram: Tensor
    cross: Tensor

    @classmethod
    def of(
        cls, data: PeerData, selected: NDArray[np.bool_], *, per_class: bool = False
    ) -> RidgeSums:
        """Sum over the selected samples, a mask of shape ``(R,)``; reads no others."""
        width = math.prod(data.store.inputs.shape[1:])
        groups = data.num_classes if per_class else 1
        gram = torch.zeros(groups, triangle_size(width), dtype=torch.int64)
        cross = torch.zeros(data.num_classes or len(_DIGITS), width, dtype=torch.int64)
        indices = torch.from_numpy(np.flatnonzero(selected))
        for chunk in indices.split(_CHUNK) if len(indices) else ():
            x = _quantize_features(data, chunk, total=len(indices))
            labels = data.store.labels[chunk]
            cross += (_encode_targets(labels, data.num_classes).T @ x).long()
            for group in range(groups):
                part = x[labels == group] if per_class else x
                gram[group] += pack_triangle(part.T @ part).long()
        return cls(gram=gram, cross=cross)

    @property
    def per_class(self) -> bool:
        """Whether there is a separate Gram matrix per class."""
        return len(self.gram) > 1

    def are_of_retain_set(self, data: PeerData) -> bool:
        """Return whether Y'X and the diagonal of X'X are those of the retained samples.

        This takes one pass over the features, which is far less than the sums do.
        """
        width = self.cross.shape[1]
        cross, squares = self.cross.clone(), unpack_triangle(self.gram.sum(0), width)
        squares = squares.diagonal().clone()
        indices = torch.from_numpy(np.flatnonzero(data.keep))
        for chunk in indices.split(_CHUNK):
            x = _quantize_features(data, chunk, total=len(indices))
            targets = _encode_targets(data.store.labels[chunk], data.num_classes)
            cross -= (targets.T @ x).long()
            squares -= x.square().sum(0).long()
        return not (cross.any() or squares.any())

    def __sub__(self, other: RidgeSums) -> RidgeSums:
        """Subtract the sums of a subset of the samples."""
        return RidgeSums(gram=self.gram - other.gram, cross=self.cross - other.cross)

    def without_class(self, label: int) -> RidgeSums:
        """Return ``per_class`` sums without one class; no sample is needed."""
        row = torch.tensor([label])
        return RidgeSums(
            gram=self.gram.index_fill(0, row, 0), cross=self.cross.index_fill(0, row, 0)
        )

    def solve(self, data: PeerData, l2: float) -> Tensor:
        """Return the minimizer, ``(P,)`` float64; only sizes of ``data`` are read."""
        width, step = self.cross.shape[1], _quantization_step(data)
        count = int(data.counted[np.repeat(data.retained > 0, data.sizes)].sum())
        matrix = unpack_triangle(self.gram.sum(0).double() * (step**2 / count), width)
        matrix.diagonal().add_(l2)
        right = self.cross.double() * (step / count)
        if not data.num_classes:
            right = torch.from_numpy(_DIGITS)[None] @ right
        factor, failed = torch.linalg.cholesky_ex(matrix)
        if failed:
            raise NumericalError(
                f"l2: must make the least-squares system solvable, got {l2:g}; raise it"
            )
        return torch.cholesky_solve(right.T, factor).T.reshape(-1)


@dataclass(frozen=True)
class RidgeCost:
    """Communication and computation costs of ridge regression for one data shape."""

    width: int
    num_classes: int

    @classmethod
    def of(cls, data: PeerData) -> RidgeCost:
        """Return the costs for the data's shape."""
        return cls(math.prod(data.store.inputs.shape[1:]), data.num_classes)

    def sums_bytes(self, per_class: bool) -> int:
        """Return the size of one ``RidgeSums``."""
        grams = triangle_size(self.width) * (self.num_classes if per_class else 1)
        return 8 * (grams + self.width * (self.num_classes or len(_DIGITS)))

    @property
    def sample_bytes(self) -> int:
        """Size of one sample on the grid: three bytes a feature, and its label."""
        return 3 * self.width + 8

    @property
    def cost_per_sample(self) -> int:
        """Cost of adding one sample to the sums."""
        return math.ceil((self.width + 1) / (4 * (self.num_classes or 1)) + 0.5)

    @property
    def solve(self) -> int:
        """Cost of the Cholesky factorization and the two triangular solves."""
        return math.ceil(
            self.width**2 / (12 * (self.num_classes or 1)) + self.width / 2
        )


def check_samples_fit_exact_sums(data: PeerData) -> None:
    """Reject samples that are too large for exact sums, before summing any."""
    for chunk in torch.from_numpy(np.flatnonzero(data.keep)).split(_CHUNK):
        _quantize_features(data, chunk, total=len(data.store))
        _encode_targets(data.store.labels[chunk], data.num_classes)


def _quantization_step(data: PeerData) -> float:
    """Return the grid's step, a power of two that follows from public bounds alone."""
    stated = [b for b in (data.feature_bound, data.norm_bound) if b is not None]
    bound = 1.0 if data.store.inputs.dtype == torch.uint8 else min(stated, default=1.0)
    return float(2.0 ** math.ceil(math.log2(bound)) / _STEPS)


def _quantize_features(data: PeerData, indices: Tensor, *, total: int) -> Tensor:
    """Return features in integer grid steps, ``(B, d)`` float64."""
    step = _quantization_step(data)
    x = as_float_inputs(data.store.inputs[indices], torch.float64).flatten(1)
    x = (x / step).trunc_()
    limit = min(_LARGEST, math.isqrt(2**62 // total))  # int64 holds the sum of all
    if not (largest := float(x.abs().max())) <= limit:
        raise DataError(
            f"data: features must be at most {limit * step:g} in size for the exact "
            f"sums of ridge-head, got {largest * step:g}; use data.with_features(...), "
            "or state a feature_bound that covers them"
        )
    return x


def _encode_targets(labels: Tensor, num_classes: int) -> Tensor:
    """Return one-hot labels, or the digits of regression targets, ``(B, K)``."""
    if num_classes:
        return torch.nn.functional.one_hot(labels, num_classes).double()
    if not (largest := float(labels.abs().max())) < _DIGITS[-1] * _STEPS:
        raise DataError(
            f"labels: must be below {_DIGITS[-1] * _STEPS:g} in size for the exact "
            f"sums of ridge-head, got {largest:g}; use a larger unit"
        )
    return (labels.double()[:, None] / torch.from_numpy(_DIGITS)).trunc_().fmod_(_STEPS)
