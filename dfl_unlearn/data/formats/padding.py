"""Padding of sequences to one length, in the way of a loader's ``collate_fn``.

A collate function pads each batch to its own longest sequence. Its value and its side
are found by collating a short item together with a long one.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.errors import DataError


@dataclass(frozen=True, eq=False)
class CollatedItem:
    """An item, with the function that turns items into inputs ``(B, ...)``."""

    collate: Callable[[list[Any]], Tensor]
    item: Any

    def padding_beside(
        self, place: str, longer: CollatedItem
    ) -> Callable[[Tensor, torch.Size], Tensor]:
        """Return a function that pads inputs to a shape, as ``collate`` pads the item.

        Raises:
            DataError: If it does anything but add a constant at one end.
        """
        alone, other = self.collate([self.item]), longer.collate([longer.item])
        try:
            together = self.collate([self.item, longer.item])
        except RuntimeError, ValueError, TypeError:
            together = alone[:0]
        for row in together.split(1) if len(together) else ():  # it may sort them
            for at_end in (True, False):
                pad = _constant_padding(row.flatten()[-1 if at_end else 0], at_end)
                grows = row.shape != alone.shape and fits_into(alone.shape, row.shape)
                own = not row.equal(other) or together[0].equal(together[-1])
                if grows and own and pad(alone, row.shape[1:]).equal(row):
                    return pad
        raise DataError(
            f"{place}: the loader's collate_fn must give inputs of one shape, or pad "
            f"them with a constant, got the shapes {tuple(alone.shape[1:])} and "
            f"{tuple(other.shape[1:])}; pad with torch.nn.utils.rnn.pad_sequence and "
            "batch_first=True, or make all inputs the same size"
        )


def fits_into(shape: torch.Size, larger: torch.Size) -> bool:
    """Return whether padding can turn one shape into another."""
    return len(shape) == len(larger) and all(
        map(int.__le__, shape, larger, strict=True)
    )


def padded_length_assumption(shape: torch.Size) -> Assumption:
    """Return the assumption needed if a peer's longest sample sets the length."""
    return Assumption(
        name="length of the inputs",
        value=f"padded to {' x '.join(map(str, shape))}, as long as the longest sample",
        source="assumed",
        note="assumed public: a forgotten sample may have set it; fix the length",
    )


def _constant_padding(
    value: Tensor, at_end: bool
) -> Callable[[Tensor, torch.Size], Tensor]:
    def pad(inputs: Tensor, shape: torch.Size) -> Tensor:
        padded = inputs.new_full((len(inputs), *shape), value.item())
        inside = [slice(n) if at_end else slice(-n, None) for n in inputs.shape[1:]]
        padded[(slice(None), *inside)] = inputs
        return padded

    return pad
