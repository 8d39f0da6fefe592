"""Features as rows of norm 1, by a map that public rows alone determine.

The norm is what every constant of a certificate rests on, so it is made and not
measured. The last entry of a row is a constant, which does the work of a bias.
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
_FLAT = 1e-5  # spread, against the largest, that is only the rounding of float32


def unit_rows(public: Tensor | None, whiten: int | None) -> Network:
    """Return the map from features ``(R, K)`` to float64 rows of norm at most 1.

    - public: Features whose mean is subtracted; None subtracts nothing.
    - whiten: How many of their principal directions are kept; None keeps the features.
    """
    mean, directions = None, None
    if public is not None:
        # NumPy adds in the same order whatever the number of threads.
        mean = torch.from_numpy(public.double().numpy().mean(axis=0))
        if whiten is not None:
            directions = _whitening(public.double() - mean, whiten)

    def mapped(features: Tensor) -> Tensor:
        x = features.double() if mean is None else features.double() - mean
        if directions is not None:
            with threadpool_limits(1):  # a stored run needs the same bits again
                x = torch.from_numpy(x.numpy() @ directions.numpy())
        x = normalize(x, dim=1, eps=1e-300).mul_(math.sqrt(1 - CONSTANT**2))
        return pad(x, (0, 1), value=CONSTANT)

    return mapped


def _whitening(centred: Tensor, count: int) -> Tensor:
    """Return the first principal directions over their spread, ``(K, count)``."""
    with threadpool_limits(1):
        _, spread, directions = np.linalg.svd(centred.numpy(), full_matrices=False)
    rank = int((spread > _FLAT * spread[0]).sum())
    if count > rank:
        raise InvalidArgumentError(
            f"whiten: must be at most {rank}, the directions in which {len(centred)} "
            f"public rows differ, got {count}; keep fewer, or give more rows as public="
        )
    return torch.from_numpy(directions[:count].T / spread[:count])
