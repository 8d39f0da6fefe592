"""A batch of inputs with their labels."""

import math
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn.errors import DataError

INPUT_TYPES = (torch.uint8, torch.float32, torch.float64)
LABEL_TYPES = (torch.int64, torch.float32, torch.float64)


@dataclass(frozen=True, eq=False)
class TensorBatch:
    """Inputs and labels of R samples; never modified.

    Attributes:
        inputs: Shape ``(R, ...)``: uint8 images, or float32 or float64 features.
        labels: Shape ``(R,)``: int64 classes, or float32 or float64 regression targets.
            With K >= 2 labels per sample the shape is ``(R, K)``. Targets for a
            custom loss, such as masks, may have any shape ``(R, ...)``.
    """

    inputs: Tensor
    labels: Tensor

    def __post_init__(self) -> None:
        """Check types and shapes.

        Raises:
            DataError: If a shape or a dtype is invalid.
        """
        validate.of_type(Tensor, inputs=self.inputs, labels=self.labels)
        if self.inputs.dtype not in INPUT_TYPES:
            raise DataError(
                f"inputs: must be uint8, float32 or float64, got {self.inputs.dtype}; "
                "images are uint8 and anything else is floating point"
            )
        if self.labels.dtype not in LABEL_TYPES:
            raise DataError(
                "labels: must be int64 (classes), float32 or float64 (regression), "
                f"got {self.labels.dtype}; convert them"
            )
        if self.inputs.ndim < 2:
            raise DataError(
                "inputs: must have the shape (samples, ...) with at least one feature "
                f"dimension, got {tuple(self.inputs.shape)}; a single feature is a "
                "column, shape (samples, 1)"
            )
        rows, shape = len(self.inputs), tuple(self.labels.shape)
        if shape[:1] != (rows,) or 0 in shape[1:] or shape[1:] == (1,):
            raise DataError(
                f"labels: must have the shape ({rows},), or ({rows}, K) for K >= 2 per "
                f"sample, got {shape}; pass one number or one array per sample"
            )

    def __repr__(self) -> str:
        """Return the number of samples and the shape of one."""
        shape = "x".join(map(str, self.inputs.shape[1:]))
        kind = str(self.inputs.dtype).removeprefix("torch.")
        return f"TensorBatch({len(self)} samples of {shape} {kind})"

    def __len__(self) -> int:
        """Return the number of samples R."""
        return self.labels.shape[0]

    def take(self, rows: NDArray[np.int64]) -> TensorBatch:
        """Return a copy of the samples at these indices."""
        index = torch.from_numpy(rows)
        if self.inputs.is_contiguous() and index.ndim == 1 and not (rows < 0).any():
            # The same values and layout, but copied by rows instead of by elements.
            return TensorBatch(self.inputs.index_select(0, index), self.labels[index])
        return TensorBatch(self.inputs[index], self.labels[index])

    @property
    def is_regression(self) -> bool:
        """Whether the labels are floating-point targets instead of classes."""
        return self.labels.is_floating_point()

    @property
    def label_columns(self) -> int:
        """The number K of labels per sample if there are several, else 0."""
        return self.labels.shape[1:].numel() if self.labels.ndim > 1 else 0


def concat_batches(*batches: TensorBatch) -> TensorBatch:
    """Return the samples of several batches, in their order."""
    inputs = torch.cat([batch.inputs for batch in batches])
    return TensorBatch(inputs, torch.cat([batch.labels for batch in batches]))


def label_groups(labels: Tensor) -> Tensor:
    """Return one number per sample to sort or group by, shape ``(R,)``.

    It is the label, or for several labels the rank of their combination.
    """
    if labels.ndim == 1:
        return labels
    ranks = np.unique(labels.numpy(), axis=0, return_inverse=True)[1]
    return torch.from_numpy(ranks.reshape(-1)).to(labels.dtype)


def check_values(
    batch: TensorBatch, num_classes: int, place: str, record: Callable[[int], str]
) -> None:
    """Reject non-finite features and labels that are out of range.

    ``num_classes=0`` means regression. In messages, ``place`` names the batch and
    ``record(index)`` a sample.

    Raises:
        DataError: Naming the first invalid sample.
    """
    inputs, labels = batch.inputs, batch.labels
    masks = not num_classes and batch.label_columns  # they may be integers
    if batch.is_regression != (num_classes == 0) and not masks:
        needed = "int64 classes" if num_classes else "floating-point targets"
        raise DataError(
            f"{place}: labels must be {needed} (num_classes={num_classes}), got "
            f"{labels.dtype}; num_classes=0 means regression"
        )
    # Any NaN or infinity makes the sum non-finite; search only in that case.
    if inputs.is_floating_point() and not math.isfinite(inputs.sum().item()):
        bad = torch.nonzero(~inputs.isfinite())
        if len(bad):
            row, *at = bad[0].tolist()
            value = inputs[(row, *at)].item()
            feature = int(np.ravel_multi_index(at, inputs.shape[1:]))
            word = "NaN" if np.isnan(value) else f"{value}"
            raise DataError(
                f"{record(row)}: feature {feature} is {word}; remove or impute it"
            )
    if num_classes:
        wrong = (labels < 0) | (labels >= num_classes)
        needed = f"in 0..{num_classes - 1}"
        remedy = "count the classes from 0, or set num_classes"
    else:
        wrong = ~labels.isfinite()
        needed, remedy = "a finite number", "remove or impute it"
    if wrong.any():
        row, *at = torch.nonzero(wrong)[0].tolist()
        value = labels[(row, *at)].item()
        if num_classes and value < 0:
            remedy = (
                "drop unlabelled samples, or count the classes from 0 or name them: "
                "classes=(...)"
            )
        raise DataError(f"{record(row)}: label must be {needed}, got {value}; {remedy}")
