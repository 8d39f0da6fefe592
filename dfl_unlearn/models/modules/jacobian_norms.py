"""Cached spectral norms of per-sample Jacobians.

A norm needs one backward pass per output, whereas a training step needs one in total.
Norms are rounded up to 20 bits, because their last bits depend on the other samples in
the batch and must not affect a run's results.
"""

from hashlib import sha256
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import jacrev, vmap

from dfl_unlearn.models.modules.jacobian_products import (
    outputs_at_weights,
    without_fused_attention,
)

_CHUNK_FLOATS = 2**20  # Jacobian entries in memory at once (at least one sample)
_MOST_ROWS = 2**20  # cached norms: about 130 MB
_BITS = 20


class JacobianNorms:
    """Upper bounds on ``||J(x)||`` of a network whose float64 weights never change."""

    def __init__(self, network: nn.Module, *, batched: bool) -> None:
        """Store the network, and whether its layers are known to support ``vmap``."""
        self._network = network
        self._batched = batched
        self._known: dict[bytes, float] = {}

    def __call__(self, inputs: Tensor) -> Tensor:
        """Return norms for inputs ``(B, ...)``: ``(B,)`` float64, no gradients."""
        found: Tensor = _UnwrappedNorms.apply(inputs.detach(), self)
        return found

    def __getstate__(self) -> dict[str, Any]:
        """Drop the cache of sample digests when pickled for another process."""
        return {**vars(self), "_known": {}}

    def cached_norms(self, inputs: Tensor) -> Tensor:
        """Return the norms of inputs that no ``torch.func`` transform wraps."""
        if len(self._known) > _MOST_ROWS:
            self._known.clear()
        keys = sample_digests(inputs)
        new = {key: i for i, key in enumerate(keys) if key not in self._known}
        if new:
            with without_fused_attention():
                norms = self._compute_norms(inputs[list(new.values())])
            self._known.update(zip(new, _rounded_up(norms).tolist(), strict=True))
        return torch.tensor([self._known[key] for key in keys], dtype=torch.float64)

    def _compute_norms(self, inputs: Tensor) -> Tensor:
        network = self._network
        start = {name: part.detach() for name, part in network.named_parameters()}

        def gram(row: Tensor) -> Tensor:
            parts = jacrev(lambda at: outputs_at_weights(network, at, row[None])[0])(
                start
            )
            blocks = [part.reshape(len(part), -1) for part in parts.values()]
            return torch.stack([block @ block.T for block in blocks]).sum(0)

        if self._batched:
            outputs = outputs_at_weights(network, start, inputs[:1]).shape[1]
            floats = outputs * sum(part.numel() for part in start.values())
            grams = vmap(gram, chunk_size=max(1, _CHUNK_FLOATS // floats))(inputs)
        else:
            grams = torch.stack([gram(row) for row in inputs])
        largest: Tensor = torch.linalg.eigvalsh(grams)[:, -1]
        return largest.clamp_min(0).sqrt()


def sample_digests(inputs: Tensor) -> list[bytes]:
    """Return the SHA-256 of every sample, independent of the float dtype."""
    rows = inputs.double()[:, None].flatten(1).contiguous().numpy()
    return [sha256(row).digest() for row in rows]


def _rounded_up(norms: Tensor) -> Tensor:
    mantissa, exponent = torch.frexp(norms * (1 + 1e-9))
    return torch.ldexp((mantissa * 2**_BITS).ceil(), exponent - _BITS)


class _UnwrappedNorms(torch.autograd.Function):
    """Passes inputs on as plain tensors, even inside ``vmap`` and ``grad``."""

    @staticmethod
    def forward(inputs: Tensor, norms: JacobianNorms) -> Tensor:
        return norms.cached_norms(inputs)

    @staticmethod
    def setup_context(ctx: Any, inputs: Any, output: Tensor) -> None:
        ctx.mark_non_differentiable(output)

    @staticmethod
    def vmap(info: Any, in_dims: Any, *args: Any) -> tuple[Tensor, int]:
        inputs, norms = args
        rows = inputs.movedim(in_dims[0], 0)
        return norms(rows.flatten(0, 1)).view(rows.shape[:2]), 0
