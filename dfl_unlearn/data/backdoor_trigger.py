"""Backdoor triggers: an image patch and its target class."""

import math
from dataclasses import dataclass, field, replace
from typing import Literal

import torch
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn.errors import DataError

Corner = Literal["top-left", "top-right", "bottom-left", "bottom-right"]
CORNERS: tuple[Corner, ...] = ("top-left", "top-right", "bottom-left", "bottom-right")


@dataclass(frozen=True, kw_only=True)
class Trigger:
    """A backdoor trigger: a uniform square patch in a corner of an image.

    Inputs of shape ``(H, W)`` or ``(channels, H, W)`` are images. A flat input of s * s
    features is treated as an s x s image.

    Attributes:
        size: Side of the patch in pixels, >= 1.
        value: Brightness in [0, 1]; 1 corresponds to 255 in uint8 images.
        corner: Position of the patch.

    Example:
        >>> import torch
        >>> from dfl_unlearn import Trigger
        >>> Trigger(size=1).apply(torch.zeros(1, 4))
        tensor([[0., 0., 0., 1.]])
    """

    size: int = 3
    value: float = 1.0
    corner: Corner = "bottom-right"

    def __post_init__(self) -> None:
        """Check the fields."""
        validate.integer(size=self.size, at_least=1)
        validate.number(value=self.value, at_least=0, at_most=1)
        validate.one_of(CORNERS, corner=self.corner)

    def apply(self, inputs: Tensor) -> Tensor:
        """Return a copy of images with the patch on each.

        Args:
            inputs: Shape ``(B, s * s)``, ``(B, H, W)`` or ``(B, channels, H, W)``.

        Returns:
            The same shape and type.

        Raises:
            DataError: If the inputs are not images or are smaller than the patch.
        """
        height, width = self._image_size(tuple(inputs.shape[1:]))
        lead = inputs.shape[:1] if inputs.ndim == 2 else inputs.shape[:-2]
        images = inputs.reshape(*lead, height, width).clone()
        down = slice(self.size) if "top" in self.corner else slice(-self.size, None)
        across = slice(self.size) if "left" in self.corner else slice(-self.size, None)
        bytes_ = inputs.dtype == torch.uint8
        images[..., down, across] = round(255 * self.value) if bytes_ else self.value
        return images.reshape(inputs.shape)

    def _image_size(self, shape: tuple[int, ...]) -> tuple[int, int]:
        """Return height and width of one input."""
        side = math.isqrt(math.prod(shape))
        if len(shape) == 1 and side * side == shape[0]:
            height, width = side, side
        elif len(shape) in (2, 3):
            height, width = shape[-2:]
        else:
            raise DataError(
                "inputs: must be images (height, width), (channels, height, width) or "
                f"flat ones of a square number of pixels, got the shape {shape}; "
                "reshape them"
            )
        if self.size > min(height, width):
            raise DataError(
                f"size: must be at most the images' {height} x {width} pixels, got "
                f"{self.size}; take a smaller patch"
            )
        return height, width


@dataclass(frozen=True, kw_only=True)
class Backdoor:
    """A planted backdoor: images with the trigger should get the target class.

    Attributes:
        trigger: The patch; the last one planted, if there are ``several``.
        target: The class, likewise.
        poisoned: The ``PeerData.origin`` of every sample that was given a trigger.
        several: If the data have different triggers or targets, one backdoor for each,
            with its own samples; otherwise empty.
        triggered_rows: For one of ``several``, the start and end of its rows in
            ``PeerData.triggered``.
    """

    trigger: Trigger
    target: int
    poisoned: tuple[int, ...] = field(default=(), compare=False, repr=False)
    several: tuple[Backdoor, ...] = field(default=(), repr=False)
    triggered_rows: tuple[int, int] = field(default=(0, 0), compare=False, repr=False)

    def followed_by(self, later: Backdoor) -> Backdoor:
        """Return the backdoor of data in which another one is planted after this."""
        distinct = list(self.several or (self,))
        if later in distinct:  # further samples get the same trigger and target
            k = distinct.index(later)
            distinct[k] = replace(
                later, poisoned=(*distinct[k].poisoned, *later.poisoned)
            )
        else:
            distinct.append(later)
        return replace(
            later,
            poisoned=(*self.poisoned, *later.poisoned),
            several=tuple(distinct) if len(distinct) > 1 else (),
        )
