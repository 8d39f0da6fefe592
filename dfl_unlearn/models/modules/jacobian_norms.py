"""The spectral norm of every row's Jacobian, computed once and remembered.

It takes a backward pass for each output, where a step of training takes one in all.
Norms are rounded up to 20 bits: the rows that one is computed together with change its
last bits, and must not change a run's.
"""

from hashlib import sha256
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import jacrev, vmap

from dfl_unlearn.models.modules.jacobian_products import outputs_at, plain_operations

_CHUNK_FLOATS = 2**20  # of Jacobians that are held at once, or those of one row
_MOST_ROWS = 2**20  # that are remembered: about 130 MB
_BITS = 20


class JacobianNorms:
    """Upper bounds on ``||J(x)||`` of a network whose float64 weights never change."""

    def __init__(self, network: nn.Module, *, batched: bool) -> None:
        """Take the network, and whether ``vmap`` is known to take its layers."""
        self._network = network
        self._batched = batched
        self._known: dict[bytes, float] = {}

    def __call__(self, inputs: Tensor) -> Tensor:
        """Return the norms of rows ``(B, ...)``: ``(B,)`` float64, no gradients."""
        found: Tensor = _Untransformed.apply(inputs.detach(), self)
        return found

    def __getstate__(self) -> dict[str, Any]:
        """Leave digests of rows behind when the model is sent to another process."""
        return {**vars(self), "_known": {}}

    def looked_up(self, inputs: Tensor) -> Tensor:
        """Return the norms of rows that no transform of ``torch.func`` wraps."""
        if len(self._known) > _MOST_ROWS:
            self._known.clear()
        keys = row_digests(inputs)
        new = {key: i for i, key in enumerate(keys) if key not in self._known}
        if new:
            with plain_operations():
                norms = self._computed(inputs[list(new.values())])
            self._known.update(zip(new, _rounded_up(norms).tolist(), strict=True))
        return torch.tensor([self._known[key] for key in keys], dtype=torch.float64)

    def _computed(self, inputs: Tensor) -> Tensor:
        network = self._network
        start = {name: part.detach() for name, part in network.named_parameters()}

        def gram(row: Tensor) -> Tensor:
            parts = jacrev(lambda at: outputs_at(network, at, row[None])[0])(start)
            blocks = [part.reshape(len(part), -1) for part in parts.values()]
            return torch.stack([block @ block.T for block in blocks]).sum(0)

        if self._batched:
            outputs = outputs_at(network, start, inputs[:1]).shape[1]
            floats = outputs * sum(part.numel() for part in start.values())
            grams = vmap(gram, chunk_size=max(1, _CHUNK_FLOATS // floats))(inputs)
        else:
            grams = torch.stack([gram(row) for row in inputs])
        largest: Tensor = torch.linalg.eigvalsh(grams)[:, -1]
        return largest.clamp_min(0).sqrt()


def row_digests(inputs: Tensor) -> list[bytes]:
    """Return the SHA-256 of every row of floats, the same in every type."""
    rows = inputs.double()[:, None].flatten(1).contiguous().numpy()
    return [sha256(row).digest() for row in rows]


def _rounded_up(norms: Tensor) -> Tensor:
    mantissa, exponent = torch.frexp(norms * (1 + 1e-9))
    return torch.ldexp((mantissa * 2**_BITS).ceil(), exponent - _BITS)


class _Untransformed(torch.autograd.Function):
    """Hands rows over as plain tensors, also from inside ``vmap`` and ``grad``."""

    @staticmethod
    def forward(inputs: Tensor, norms: JacobianNorms) -> Tensor:
        return norms.looked_up(inputs)

    @staticmethod
    def setup_context(ctx: Any, inputs: Any, output: Tensor) -> None:
        ctx.mark_non_differentiable(output)

    @staticmethod
    def vmap(info: Any, in_dims: Any, *args: Any) -> tuple[Tensor, int]:
        inputs, norms = args
        rows = inputs.movedim(in_dims[0], 0)
        return norms(rows.flatten(0, 1)).view(rows.shape[:2]), 0
