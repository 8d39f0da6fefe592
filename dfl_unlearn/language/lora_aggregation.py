r"""Aggregation of LoRA adapters between peers.

A peer's adapter changes layer l by :math:`s B_l A_l`. Gossip on full models would
average these products. Averaging the factors differs: for two peers the error is
:math:`\frac s4 (B_1 - B_2)(A_1 - A_2)`.

===============  ===================================================================
``factor``       averages A and B separately (FedIT); not exact
``freeze_a``     averages B; A is the same constant at all peers (FFA-LoRA); exact
``product_svd``  averages the products; a peer keeps the best adapter of its rank
``stack``        the same result from stacked factors (FLoRA, truncated to its rank
                 each round), without forming a matrix of the layer's size
``residual``     averages A and B separately, and stores the error in an untrained
                 matrix of the layer's size that is mixed too; exact
===============  ===================================================================
"""

from collections.abc import Iterator, Mapping
from typing import Literal

import torch
from torch import Tensor

from dfl_unlearn.engine.rounds.gossip_averaging import mix
from dfl_unlearn.models.sequential.layout_and_mlp_recognition import Segment

Aggregation = Literal["factor", "freeze_a", "product_svd", "stack", "residual"]


def mixed_adapters(
    segments: Mapping[str, Segment],
    aggregation: Aggregation,
    scale: float | Mapping[str, float],
    rows: Tensor,
    weights: Tensor,
) -> Tensor:
    """Return n peers' adapters ``(n, P)`` after a round that averages products.

    ``rows`` holds one adapter per peer, ``(h, P)``, and ``weights`` rows of the mixing
    matrix, torch CSR ``(n, h)``. ``segments`` uses peft's names, ``aggregation`` is
    ``product_svd``, ``stack`` or ``residual``, and ``scale`` is the LoRA scale s, or
    that of each layer by the name of its A.
    """
    mixed = mix(rows, weights, out=rows.new_empty(weights.shape[0], rows.shape[1]))
    ends = weights.crow_indices().tolist()
    # One peer at a time, so that its neighbours' matrices are summed in the same order
    # and shapes regardless of which other peers a worker holds.
    for peer, out in enumerate(mixed):
        part = slice(ends[peer], ends[peer + 1])
        near = rows[weights.col_indices()[part]].double()
        share = weights.values()[part].double()[:, None, None]
        for name, a, b, rest in _adapted_layers(segments):
            left, right = share * b.view(near), a.view(near)
            if rest is not None:
                s = scale[name] if isinstance(scale, Mapping) else scale
                wanted = (s * left @ right + share * rest.view(near)).sum(dim=0)
                got = s * b.view(out).double() @ a.view(out).double()
                rest.view(out).copy_(wanted - got)
            elif aggregation == "stack":
                _truncate_to_rank(
                    a.view(out), b.view(out), *_svd_of_stacked_factors(left, right)
                )
            else:
                svd = torch.linalg.svd((left @ right).sum(dim=0), full_matrices=False)
                _truncate_to_rank(a.view(out), b.view(out), *svd)
    return mixed


def _svd_of_stacked_factors(
    left: Tensor, right: Tensor
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the SVD of ``(left @ right).sum(0)`` without forming that matrix."""
    wide, tall = left.movedim(0, 1).flatten(1), right.flatten(0, 1)
    first, inner = torch.linalg.qr(wide)
    last, outer = torch.linalg.qr(tall.T)
    u, size, v = torch.linalg.svd(inner @ outer.T, full_matrices=False)
    return first @ u, size, v @ last.T


def _truncate_to_rank(
    a: Tensor, b: Tensor, left: Tensor, size: Tensor, right: Tensor
) -> None:
    """Write the best approximation of A's rank to a product's SVD, in place."""
    rank = len(a)
    root = size[:rank].sqrt()
    there = root > 1e-12
    b.copy_(left[:, :rank] * root * there)
    # Beyond the product's rank, A keeps its average: a direction that is 0 in both
    # factors could never be trained again.
    a.copy_(torch.where(there[:, None], root[:, None] * right[:rank], a))


def _adapted_layers(
    segments: Mapping[str, Segment],
) -> Iterator[tuple[str, Segment, Segment, Segment | None]]:
    """Yield the name of A, A, B and the residual, if any, of every adapted layer."""
    for name, a in segments.items():
        layer, found, _ = name.partition("lora_A")
        if found:
            b = segments[name.replace("lora_A", "lora_B")]
            yield name, a, b, segments.get(f"{layer}base_layer.residual")
