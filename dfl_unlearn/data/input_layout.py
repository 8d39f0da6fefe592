"""Samples with several inputs, such as token ids with their attention mask.

A store has one tensor, so the parts of a sample are joined into one row of floats. The
layout records each part's name, shape and dtype, from which a model restores it.
"""

import logging
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from math import prod
from typing import Any

import numpy as np
import torch
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.arrays import IMAGE_SCALE, as_float_inputs
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.errors import DataError

Name = str | int
"""The key of a part in a dict, or its position in a tuple."""

_EXACT = 2**24  # float32 holds every integer below
_LOG = logging.getLogger(__name__)


@dataclass(frozen=True)
class InputPart:
    """One input of a sample; ``dtype`` is None for floats, which follow the run's."""

    name: Name
    shape: tuple[int, ...]
    dtype: torch.dtype | None

    def __str__(self) -> str:
        """Return name, shape and dtype; fingerprints depend on this text."""
        kind = str(self.dtype or "float").removeprefix("torch.")
        return f"{validate.safe_repr(self.name)} {self.shape} {kind}"


@dataclass(frozen=True)
class InputLayout:
    """How the inputs of a sample are joined.

    A tuple's parts are stacked if they have one shape and are not all integers, as the
    channels of one input would be. All others are flattened.

    Attributes:
        parts: The inputs, in the order in which they are stored.
        main: The entry of a dict item that a model with one input gets, if any.
        reducible: Whether a model with one input may train on the samples. It gets the
            ``main`` entry, or the joined parts of a dataset's tuples.
    """

    parts: tuple[InputPart, ...]
    main: str | None = field(default=None, compare=False)
    reducible: bool = field(default=False, compare=False)

    def __str__(self) -> str:
        """List the parts."""
        return ", ".join(map(str, self.parts))

    @property
    def names(self) -> tuple[Name, ...]:
        """The keys of a dict, or the positions in a tuple."""
        return tuple(part.name for part in self.parts)

    @property
    def positional(self) -> bool:
        """Whether the samples are tuples."""
        return self.parts[0].name == 0

    @property
    def stacked(self) -> bool:
        """Whether the parts are stacked instead of flattened."""
        channels = any(part.dtype in (None, torch.uint8) for part in self.parts)
        return self.positional and channels and len({x.shape for x in self.parts}) == 1

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of a joined sample."""
        if self.stacked:
            return (len(self.parts), *self.parts[0].shape)
        return (sum(prod(part.shape) for part in self.parts),)

    @property
    def _scales_bytes(self) -> bool:
        """Whether models receive the joined uint8 parts divided by 255."""
        if self.stacked:
            return all(x.dtype == torch.uint8 and x.shape for x in self.parts)
        return self.positional

    def join(self, inputs: Mapping[Name, Tensor]) -> Tensor:
        """Join the parts, each of shape ``(R, ...)``, into ``(R, *shape)``."""
        tensors = [
            inputs[x.name].to(x.dtype or inputs[x.name].dtype) for x in self.parts
        ]
        if self.stacked:
            rows = torch.from_numpy(np.stack([x.numpy() for x in tensors], axis=1))
            if rows.dtype == torch.float64 or (
                rows.dtype == torch.uint8 and rows.ndim > 2
            ):
                return rows
            return rows.float()
        tensors = [x.reshape(len(x), -1) for x in tensors]
        least = 2 if self.positional else 1  # a Python float does not widen a tuple
        wide = any(x.dtype == torch.float64 and x.shape[1] >= least for x in tensors)
        kind = torch.float64 if wide else torch.float32
        convert = as_float_inputs if self.positional else Tensor.to
        return torch.cat([convert(x, kind) for x in tensors], dim=1)

    def columns(self, rows: Tensor) -> dict[Name, Tensor]:
        """Split joined samples into parts of their own shapes, without converting."""
        pieces = rows.flatten(1).split([prod(part.shape) for part in self.parts], dim=1)
        return {
            part.name: piece.reshape(len(rows), *part.shape)
            for part, piece in zip(self.parts, pieces, strict=True)
        }

    def split(self, rows: Tensor) -> dict[Name, Tensor]:
        """Restore the parts of joined samples, which are floats as models get them."""
        inputs = self.columns(rows)
        for part in self.parts:
            values = inputs[part.name]
            if part.dtype == torch.uint8 and self._scales_bytes:
                values = values * IMAGE_SCALE
            if part.dtype is not None:
                values = values.round().to(part.dtype)
            inputs[part.name] = values.contiguous()
        return inputs

    def inexact_parts(self, rows: Tensor) -> set[Name]:
        """Return the integer parts of joined samples that float32 may have rounded."""
        inputs = self.columns(rows)
        wide = (x.name for x in self.parts if x.dtype in (torch.int32, torch.int64))
        return {name for name in wide if (inputs[name].abs() >= _EXACT).any()}

    def holds_images(self) -> bool:
        """Return whether the samples, reduced to one input, may be images."""
        kept = [x for x in self.parts if self.stacked or x.name == self.main]
        pixels = all(x.dtype in (None, torch.uint8) for x in kept)
        return self.reducible and bool(kept) and pixels


def reject_inexact(place: str, names: set[Name]) -> None:
    """Raise a ``DataError`` if there are any such results of ``inexact_parts``."""
    if names:
        raise DataError(
            f"{place}: integer inputs must be below 2^24 in magnitude, got larger ones "
            f"in {validate.safe_repr(sorted(names))}; number them from 0, e.g. with "
            "torch.unique(..., return_inverse=True)"
        )


def with_one_input[Data: Any](data: Data, reader: str = "") -> Data:
    """Return a ``PeerData`` or ``Dataset`` with one input per sample.

    That is the main entry of a dict, or a tuple's joined parts. If a ``reader`` is
    named, a warning says what it gets.
    """
    layout: InputLayout | None = data.layout
    if layout is None:
        return data
    if reader:
        others = [name for name in layout.names if name != layout.main]
        gets = f"only {layout.main!r} and never sees {validate.safe_repr(others)}"
        if layout.main is None:
            gets = f"the parts of a tuple joined into the shape {layout.shape}"
        _LOG.warning(
            "data: %s has one input, so it gets %s. To use each input, train a module "
            "whose forward takes %s",
            reader,
            gets,
            "one argument per part" if layout.positional else "them by these names",
        )

    def reduced(batch: TensorBatch) -> TensorBatch:
        if layout.main is None:
            return batch
        inputs = layout.columns(batch.inputs)[layout.main]
        return TensorBatch(inputs.contiguous(), batch.labels)

    changes: dict[str, Any] = {"layout": None, "reduced_from": layout}
    for name in ("store", "train", "test"):
        if hasattr(data, name):
            changes[name] = reduced(getattr(data, name))
    if getattr(data, "own_tests", None):
        changes["own_tests"] = tuple(map(reduced, data.own_tests))
    if hasattr(data, "sha256"):
        changes["sha256"] = ""
    return replace(data, **changes)


def require_one_input[Data: Any](
    data: Data, reader: str, *, images: bool = False
) -> Data:
    """Return the data for a ``reader`` of one input, which may have to be an image.

    Raises:
        DataError: If it would mix up the inputs of a sample.
    """
    layout = data.layout or (data.reduced_from if images else None)
    if layout and not (layout.holds_images() if images else layout.reducible):
        raise DataError(
            f"data: must have one {'image' if images else 'input'} per sample for "
            f"{reader}, got the inputs {layout}; transform the samples yourself before "
            "building the data, or give one tensor per sample"
        )
    return with_one_input(data, reader)
