"""Dense curvature matrices: their largest size, and their Cholesky factor."""

import torch
from torch import Tensor

from dfl_unlearn.errors import NonPositiveCurvatureError

MAX_DENSE = 4096
"""Largest dimension of a dense block: 128 MB, and as much for its Cholesky factor."""


def checked_cholesky(matrix: Tensor, what: str, damping: float) -> Tensor:
    """Return the lower Cholesky factor; raise if singular up to rounding."""
    factor: Tensor
    factor, info = torch.linalg.cholesky_ex(matrix)
    # Rounding may turn the last pivots of a singular matrix into tiny positive ones.
    pivots = factor.diagonal().square()
    rounding = len(matrix) * torch.finfo(torch.float64).eps
    if int(info) or not float(pivots.min()) > rounding * float(pivots.max()):
        raise NonPositiveCurvatureError(
            f"damping: must make {what} positive definite, got {damping:g} and a "
            "singular matrix; set damping > 0 or use a model with l2 > 0"
        )
    return factor
