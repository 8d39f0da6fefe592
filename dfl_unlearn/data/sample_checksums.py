"""64-bit checksums by which a sample is found again in an edited source.

A checksum depends on its sample alone, and not on how the others make it encoded.
Run folders store checksums, so these functions must never change their results.
"""

import math
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.labels import Value
from dfl_unlearn.data.source_records import Index

_BLOCK = 2**19  # bytes that are mixed at a time


def batch_checksums(batch: TensorBatch, classes: Sequence[Value] | None) -> Index:
    """Return the checksums of the samples' inputs and original labels."""
    return combined(of_bytes(batch.inputs.numpy()), of_labels(batch.labels, classes))


def combined(*parts: Index) -> Index:
    """Return one checksum per sample from those of its parts."""
    return of_bytes(np.column_stack(parts))


def of_bytes(rows: NDArray[Any]) -> Index:
    """Return a checksum of the bytes of each row of an array."""
    width = math.prod(rows.shape[1:]) * rows.itemsize
    words = -(-width // 8)
    salt = _mixed(np.arange(1, words + 1, dtype=np.uint64))
    sums = np.zeros(len(rows), np.uint64)
    step = max(1, _BLOCK // max(1, width))
    for begin in range(0, len(rows) if width else 0, step):
        block = np.ascontiguousarray(rows[begin : begin + step])
        padded = np.zeros((len(block), 8 * words), np.uint8)
        padded[:, :width] = block.reshape(len(block), -1).view(np.uint8)
        sums[begin : begin + step] = _mixed(padded.view("<u8") ^ salt).sum(axis=1)
    return sums.view(np.int64)


def of_numbers(values: NDArray[Any]) -> Index:
    """Return a checksum of each row of numbers, whatever their type; NaN is a gap."""
    floats = values.astype(np.float64) + 0.0  # also turns -0 into 0
    return of_bytes(np.where(np.isnan(floats), np.inf, floats))


def of_texts(texts: Iterable[object]) -> Index:
    """Return a checksum of each text."""
    listed = list(map(str, texts))
    digests = {
        text: blake2b(text.encode(errors="replace"), digest_size=8).digest()
        for text in set(listed)
    }
    return np.frombuffer(b"".join(map(digests.__getitem__, listed)), "<i8")


def uniform_by_id(ids: Iterable[str], seed: int, purpose: str) -> NDArray[np.float64]:
    """Return a number in [0, 1) per id that depends only on the three arguments."""
    words = of_texts(f"{purpose}/{seed}/{each}" for each in ids).view("<u8")
    return np.asarray((words >> np.uint64(11)) / 2.0**53)  # the 53 bits of a float64


def of_labels(labels: Tensor, classes: Sequence[Value] | None) -> Index:
    """Return a checksum of each original label; 3, 3.0 and "3" have the same."""
    if classes is None or labels.ndim > 1:
        return of_numbers(labels.float().numpy())
    sums = of_texts(classes).copy()
    for k, label in enumerate(classes):
        try:
            sums[k] = of_labels(Tensor([float(label)]), None)[0]
        except ValueError, OverflowError:
            continue
    taken: NDArray[np.int64] = np.take(sums, labels.numpy())
    return taken


def _mixed(words: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Scramble each word with the finalizer of SplitMix64 (Steele et al., 2014)."""
    words = (words ^ (words >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    words = (words ^ (words >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return words ^ (words >> np.uint64(31))
