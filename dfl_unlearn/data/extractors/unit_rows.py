"""Normalisation of features to unit norm, using only public samples.

Every constant in a certificate depends on the feature norm, so the norm is enforced
rather than measured. The last feature is a constant that acts as a bias.
"""

import math

import numpy as np
import torch
from threadpoolctl import threadpool_limits
from torch import Tensor
from torch.nn.functional import normalize, pad

from dfl_unlearn.data.extractors.contract import Network
from dfl_unlearn.errors import InvalidArgumentError

CONSTANT = 0.125
_FLAT = 1e-5  # relative singular values below this are float32 rounding error


def unit_rows(public: Tensor | None, whiten: int | None) -> Network:
    """Return a map from features ``(R, K)`` to float64 vectors of norm at most 1.

    Args:
        public: Features whose mean is subtracted; None subtracts nothing.
        whiten: Number of their principal components to keep; None disables whitening.
    """
    mean, directions = None, None
    if public is not None:
        # NumPy sums in the same order for any number of threads.
        mean = torch.from_numpy(public.double().numpy().mean(axis=0))
        if whiten is not None:
            directions = _whitening(public.double() - mean, whiten)

    def mapped(features: Tensor) -> Tensor:
        x = features.double() if mean is None else features.double() - mean
        if directions is not None:
            with threadpool_limits(1):  # stored runs must reproduce bitwise
                x = torch.from_numpy(x.numpy() @ directions.numpy())
        x = normalize(x, dim=1, eps=1e-300).mul_(math.sqrt(1 - CONSTANT**2))
        return pad(x, (0, 1), value=CONSTANT)

    return mapped


def _whitening(centred: Tensor, count: int) -> Tensor:
    """Return the ``(K, count)`` PCA whitening matrix of centred features."""
    with threadpool_limits(1):
        _, spread, directions = np.linalg.svd(centred.numpy(), full_matrices=False)
    rank = int((spread > _FLAT * spread[0]).sum())
    if count > rank:
        raise InvalidArgumentError(
            f"whiten: must be at most {rank}, the rank of the {len(centred)} centred "
            f"public samples, got {count}; keep fewer, or give more samples as public="
        )
    return torch.from_numpy(directions[:count].T / spread[:count])
