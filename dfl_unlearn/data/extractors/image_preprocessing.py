"""Image preprocessing for pretrained models: resizing, cropping and normalisation."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import interpolate

from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn.data.extractors.interface import FeatureOptions
from dfl_unlearn.errors import DataError, InvalidArgumentError

_BILINEAR = 2  # Pillow's code for the bilinear filter
_UNCROPPED = 384  # from this size on, ConvNeXt's processor does not crop


@dataclass(frozen=True, kw_only=True)
class Preprocessing:
    """Resize, centre crop and per-channel normalisation.

    Attributes:
        resize: Length of the shorter side, or height and width; None keeps the size.
        crop: Height and width of the centre crop; None does not crop.
        bicubic: Whether resizing is bicubic and not bilinear.
        mean: Subtracted from each channel in [0, 1]; grey images are broadcast to it.
        std: Divisor of each channel, applied after ``mean``.
    """

    resize: int | tuple[int, int] | None = None
    crop: tuple[int, int] | None = None
    bicubic: bool = True
    mean: Sequence[float] = (0.0,)
    std: Sequence[float] = (1.0,)

    @classmethod
    def of_transformers(cls, told: Mapping[str, Any]) -> "Preprocessing":
        """Build from the settings of a transformers image processor."""
        size, crop = told["size"], told.get("do_center_crop") and told["crop_size"]
        resize = size.get("shortest_edge") or (size["height"], size["width"])
        crop = (crop["height"], crop["width"]) if crop else None
        if told.get("crop_pct") and isinstance(resize, int):
            crop = (resize, resize)
            resize = int(resize / told["crop_pct"]) if resize < _UNCROPPED else crop
        scaled = told.get("do_normalize")
        return cls(
            resize=resize if told.get("do_resize", True) else None,
            crop=crop,
            bicubic=told.get("resample") != _BILINEAR,
            mean=told["image_mean"] if scaled else (0.0,) * 3,
            std=told["image_std"] if scaled else (1.0,) * 3,
        )

    @classmethod
    def from_timm(cls, told: Mapping[str, Any]) -> "Preprocessing":
        """Build from the ``pretrained_cfg`` of a timm model."""
        _, height, width = told["input_size"]
        share = told.get("crop_pct") or 0.875
        sides = int(height / share), int(width / share)
        return cls(
            resize=sides if told.get("crop_mode") == "squash" else max(sides),
            crop=(height, width),
            bicubic=told.get("interpolation") != "bilinear",
            mean=told["mean"],
            std=told["std"],
        )

    def with_overrides(self, options: FeatureOptions) -> "Preprocessing":
        """Apply the user's overrides; with ``pixels``, no margin is cropped."""
        side = options.pixels
        sized = self if side is None else replace(self, resize=side, crop=(side, side))
        return replace(
            sized, mean=options.mean or self.mean, std=options.std or self.std
        )

    def __call__(self, rows: Tensor) -> Tensor:
        """Convert stored inputs to float32 images ``(B, C, H, W)``."""
        x = _as_images(rows)
        if (size := self.resize) is not None:
            if isinstance(size, int):
                short = min(x.shape[2:])
                size = size * x.shape[2] // short, size * x.shape[3] // short
            mode = "bicubic" if self.bicubic else "bilinear"
            x = interpolate(x, size=size, mode=mode, antialias=True).clamp(0, 1)
        for axis, length in enumerate(self.crop or (), start=2):
            x = x.narrow(axis, (x.shape[axis] - length) // 2, length)
        if not {len(self.mean), len(self.std)} <= {1, 3}:
            raise InvalidArgumentError(
                f"mean, std: must have 1 or 3 numbers each, got {len(self.mean)} and "
                f"{len(self.std)}; give one per channel"
            )
        mean, std = (x.new_tensor(v).view(-1, 1, 1) for v in (self.mean, self.std))
        return (x - mean) / std


def _as_images(rows: Tensor) -> Tensor:
    """Convert inputs to channels-first images in [0, 1]."""
    x = as_float_inputs(rows, torch.float32)
    if x.ndim == 2 and (side := math.isqrt(x.shape[1])) ** 2 == x.shape[1]:
        x = x.reshape(-1, side, side)
    if x.ndim == 3:
        x = x[:, None]
    if x.ndim == 4 and x.shape[1] not in (1, 3):
        x = x.permute(0, 3, 1, 2)
    if x.ndim != 4 or x.shape[1] not in (1, 3):
        raise DataError(
            "data: must be grey or RGB images for this extractor, got inputs of "
            f"shape {tuple(rows.shape[1:])}; for other data use "
            "with_features('random')"
        )
    if x.min() < -1e-3 or x.max() > 1 + 1e-3:
        raise DataError(
            "data: pixels must be bytes or lie in [0, 1], got numbers from "
            f"{x.min():.3g} to {x.max():.3g}; give the images without Normalize, as "
            "the extractor applies its own"
        )
    return x.contiguous()
