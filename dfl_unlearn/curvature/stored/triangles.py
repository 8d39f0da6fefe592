"""Symmetric matrices as their upper triangles, as they are stored and sent."""

import torch
from torch import Tensor


def triangle_size(side: int) -> int:
    """Return the number of entries in the triangle of a matrix."""
    return side * (side + 1) // 2


def packed(matrix: Tensor) -> Tensor:
    """Return the upper triangle of a square matrix, row after row."""
    return matrix[_upper(len(matrix))]


def unpacked(triangle: Tensor, side: int) -> Tensor:
    """Return the symmetric matrix that ``packed`` was given, ``(side, side)``."""
    matrix = triangle.new_zeros(side, side).masked_scatter_(_upper(side), triangle)
    return matrix + matrix.triu(1).T


def _upper(side: int) -> Tensor:
    return torch.ones(side, side, dtype=torch.bool).triu_()
