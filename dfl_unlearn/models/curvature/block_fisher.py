r"""Block-diagonal Fisher information: a dense block per layer, or one for the model.

:math:`\hat H_l = \sum_r w_r E[g_{rl} g_{rl}^\top] + (\lambda + \gamma) I`, where
:math:`g_{rl}` is the part of sample r's gradient in layer l, with labels from the model
or from the data (``models.curvature.objective_and_operators``). Terms between layers
are dropped. For a linear model, a single block with the model's labels equals the
Hessian.
"""

from dataclasses import dataclass
from itertools import groupby

import torch
from torch import Tensor

from dfl_unlearn.errors import NonPositiveCurvatureError, UnsupportedModelError
from dfl_unlearn.models.curvature.objective_and_operators import (
    Labels,
    Objective,
    check_labels_can_be_sampled,
    iter_per_sample_gradients,
)
from dfl_unlearn.models.flat import FlatModel

MAX_DENSE = 4096
"""Largest dimension of a dense block: 128 MB, and as much for its Cholesky factor."""


@dataclass(frozen=True, kw_only=True)
class Block:
    """The parameters ``begin:end`` of the flat vector, which share a dense block.

    ``name`` is the layer's; it is empty for the root module or the entire model.
    """

    name: str
    begin: int
    end: int

    @property
    def size(self) -> int:
        """Number of parameters."""
        return self.end - self.begin


def layer_blocks(model: FlatModel) -> tuple[Block, ...]:
    """Return one block per layer (weight and bias), in flat-vector order."""
    found = []
    for name, group in groupby(model.segments, key=lambda key: key.rpartition(".")[0]):
        segments = [model.segments[key] for key in group]
        last = segments[-1]
        found.append(
            Block(name=name, begin=segments[0].offset, end=last.offset + last.size)
        )
    return tuple(found)


def single_block(model: FlatModel) -> tuple[Block, ...]:
    """Return one block over all parameters."""
    return (Block(name="", begin=0, end=model.size),)


def check_block_sizes(blocks: tuple[Block, ...], max_dense: int = MAX_DENSE) -> None:
    """Reject the first block with more than ``max_dense`` parameters."""
    for block in blocks:
        if block.size > max_dense:
            where = f"layer {block.name!r}" if block.name else "a dense block"
            raise UnsupportedModelError(
                f"model: {where} must have <= {max_dense} parameters for a dense "
                f"curvature block, got {block.size}; use curvature='kfac' or "
                "'diag_fisher'"
            )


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


@dataclass(frozen=True, kw_only=True, eq=False)
class BlockFisher:
    """Dense blocks of the Fisher information, plus l2 and damping.

    Each block has a damped float64 matrix ``(n, n)`` and its Cholesky factor. ``rows``
    counts the per-sample gradients computed.
    """

    blocks: tuple[Block, ...]
    matrices: tuple[Tensor, ...]
    factors: tuple[Tensor, ...]
    rows: int

    @classmethod
    def at(
        cls,
        objective: Objective,
        theta: Tensor,
        *,
        damping: float,
        labels: Labels = "model",
        blocks: tuple[Block, ...] | None = None,
        max_dense: int = MAX_DENSE,
    ) -> "BlockFisher":
        """Return the blocks at ``theta`` ``(P,)``, with ``damping`` on the diagonal.

        ``labels`` is ``model`` for the true Fisher information and ``data`` for the
        empirical one. By default each layer is a block, of dimension at most
        ``max_dense``.
        """
        check_labels_can_be_sampled(objective.model, labels)
        blocks = layer_blocks(objective.model) if blocks is None else blocks
        check_block_sizes(blocks, max_dense)
        home, theta = theta.device, objective.placed(theta).double()
        shift = objective.model.l2 + damping
        matrices = [theta.new_full([block.size], shift).diag() for block in blocks]
        rows = 0
        for gradients, weights in iter_per_sample_gradients(objective, theta, labels):
            rows += len(weights)
            for matrix, block in zip(matrices, blocks, strict=True):
                part = gradients[:, block.begin : block.end]
                matrix.addmm_(part.T, part * weights[:, None])
        matrices = [(matrix + matrix.T).to(home) / 2 for matrix in matrices]
        factors = tuple(
            checked_cholesky(
                matrix,
                f"the Fisher block of layer {block.name!r}"
                if block.name
                else "the Fisher information",
                damping,
            )
            for matrix, block in zip(matrices, blocks, strict=True)
        )
        return cls(blocks=blocks, matrices=tuple(matrices), factors=factors, rows=rows)

    @property
    def num_floats(self) -> int:
        """Number of floats to all-reduce: the total size of the blocks."""
        return sum(block.size**2 for block in self.blocks)

    def __matmul__(self, vector: Tensor) -> Tensor:
        """Return the damped blocks times a vector, shape ``(P,)`` float64."""
        return torch.cat(
            [
                matrix @ vector[block.begin : block.end]
                for matrix, block in zip(self.matrices, self.blocks, strict=True)
            ]
        )

    def solve(self, vector: Tensor) -> Tensor:
        """Return the inverse blocks times a vector, shape ``(P,)``."""
        parts = [
            torch.cholesky_solve(vector[block.begin : block.end, None], factor)[:, 0]
            for factor, block in zip(self.factors, self.blocks, strict=True)
        ]
        return torch.cat(parts)
