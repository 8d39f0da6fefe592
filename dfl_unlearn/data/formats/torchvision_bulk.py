"""Vectorised reading of torchvision datasets, where it gives identical samples.

Reading 60,000 images one at a time takes ten seconds. If the images are stored in one
array and the only transforms are ``ToTensor`` and ``Normalize``, they are converted in
bulk. The first and last results are compared with the dataset's own items; if they
differ, every item is read individually.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from dfl_unlearn._core.arrays import allocate_uninitialized

_CHUNK = 2048


def read_images_in_bulk(
    base: Any,
    index: Tensor | None,
    item: Callable[[int], Any],
    room: Callable[..., None],
) -> tuple[Tensor, Tensor] | None:
    """Return a dataset's inputs and labels, or None if it must be read item by item.

    ``index`` selects samples, or all if None. ``room`` is called with a number of
    samples and bytes, and raises if they do not fit in memory.
    """
    found = _raw_arrays(base)
    steps = _batchable_transforms(getattr(base, "transform", None))
    if found is None or steps is None:
        return None
    pixels, targets = found
    index = torch.arange(len(pixels)) if index is None else index
    if not len(index):
        return None
    first = _apply_transforms(steps, pixels[index[:1]])
    room(len(index), len(index) * first.element_size() * first[0].numel())
    inputs = allocate_uninitialized((len(index), *first.shape[1:]), first.dtype)
    for begin in range(0, len(index), _CHUNK):
        rows = index[begin : begin + _CHUNK]
        inputs[begin : begin + len(rows)] = _apply_transforms(steps, pixels[rows])
    for row in {0, len(index) - 1}:
        if not np.array_equal(inputs[row].numpy(), item(row)):
            return None
    return inputs, targets[index]


def _raw_arrays(base: Any) -> tuple[Tensor, Tensor] | None:
    """Return the channels-first images and the labels, if stored as two arrays."""
    reader = getattr(type(base), "__getitem__", None)
    if not str(getattr(reader, "__module__", "")).startswith("torchvision.datasets."):
        return None
    pixels, targets = getattr(base, "data", None), getattr(base, "targets", None)
    if targets is None or getattr(base, "target_transform", None) is not None:
        return None
    if isinstance(pixels, np.ndarray):
        pixels = torch.from_numpy(pixels)
    if not isinstance(pixels, Tensor) or pixels.dtype != torch.uint8:
        return None
    numbers = torch.as_tensor(targets)
    if pixels.ndim not in (3, 4) or numbers.shape != pixels.shape[:1]:
        return None
    return pixels.permute(0, 3, 1, 2) if pixels.ndim == 4 else pixels, numbers


def _batchable_transforms(transform: Any) -> list[Any] | None:
    """Return the list of transforms, or None if they cannot be applied in bulk."""
    if transform is None:
        return []
    from torchvision.transforms import Compose, Normalize, ToTensor

    steps = transform.transforms if type(transform) is Compose else [transform]
    known = [type(step) in (ToTensor, Normalize) for step in steps]
    return list(steps) if all(known) and type(steps[0]) is ToTensor else None


def _apply_transforms(steps: list[Any], pixels: Tensor) -> Tensor:
    """Apply transforms, the first of which is ``ToTensor``, to a batch of images."""
    if not steps:
        return pixels
    pictures = pixels if pixels.ndim == 4 else pixels[:, None]
    pictures = pictures.to(torch.get_default_dtype()).div(255)
    for step in steps[1:]:
        pictures = step(pictures)
    return pictures
