"""Packing of symmetric matrices as upper triangles, for storage and transmission."""

import torch
from torch import Tensor


def triangle_size(side: int) -> int:
    """Return the number of entries in the triangle of a matrix."""
    return side * (side + 1) // 2


def pack_triangle(matrix: Tensor) -> Tensor:
    """Return the upper triangle of a square matrix, row after row."""
    return matrix[_upper_triangle_mask(len(matrix))]


def unpack_triangle(triangle: Tensor, side: int) -> Tensor:
    """Rebuild the symmetric ``(side, side)`` matrix from its packed triangle."""
    matrix = triangle.new_zeros(side, side).masked_scatter_(
        _upper_triangle_mask(side), triangle
    )
    return matrix + matrix.triu(1).T


def _upper_triangle_mask(side: int) -> Tensor:
    return torch.ones(side, side, dtype=torch.bool).triu_()
