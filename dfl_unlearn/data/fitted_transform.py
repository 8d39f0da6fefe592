"""The fitted part of a feature map, with hashes of the inputs before and after it."""

from dataclasses import dataclass, field
from hashlib import sha256

from torch import Tensor

from dfl_unlearn._core.arrays import raw_bytes
from dfl_unlearn.data.batch import TensorBatch


@dataclass(frozen=True, kw_only=True, eq=False)
class FittedTransform:
    """How ``with_features`` made its result, so that another platform can verify it.

    Attributes:
        source: ``inputs_digest`` of the raw inputs, which no rounding affects.
        result: ``inputs_digest`` of the features; it shows later modifications.
        mean: The mean of the public samples' features ``(K,)``, or None.
        directions: Their whitening matrix ``(K, whiten)``, or None.
        cache_key: Key of the ``FeatureCache`` that may hold the features, or None.
        foreign: Whether another device or batch size than the default computed any
            feature, so that recomputing it may give other bits.
        ridge_l2: The extractor's default for ``l2`` of ``ridge-head``, or None.
    """

    source: str = ""
    result: str = ""
    mean: Tensor | None = field(default=None, repr=False)
    directions: Tensor | None = field(default=None, repr=False)
    cache_key: str | None = None
    foreign: bool = False
    ridge_l2: float | None = None


def inputs_digest(*batches: TensorBatch) -> str:
    """Return the SHA-256 of the batches' inputs."""
    digest = sha256()
    for batch in batches:
        digest.update(f"|{batch.inputs.dtype}{tuple(batch.inputs.shape)}|".encode())
        digest.update(raw_bytes(batch.inputs))
    return digest.hexdigest()
