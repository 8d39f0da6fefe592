"""Image preprocessing for pretrained models: resizing, cropping and normalisation.

These three steps reproduce most models' processors without rounding to bytes, on any
device. A test image shows whether they do; otherwise the model's own processor runs.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import interpolate

from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn.data.extractors.hub_model_lookup import import_features_library
from dfl_unlearn.data.extractors.interface import FeatureOptions
from dfl_unlearn.errors import DataError, InvalidArgumentError

_BILINEAR = 2  # Pillow's code for the bilinear filter
_UNCROPPED = 384  # from this size on, ConvNeXt's processor does not crop
_ALIKE = 0.03  # relative error; rounding to bytes gives 0.01, a wrong step 0.1 or more
_PHOTOGRAPH = (3, 300, 400)
_DEFAULTS = FeatureOptions(use="")

Processor = Callable[[Tensor, bool], Tensor]
"""Maps uint8 images ``(B, C, H, W)``, and whether to resize them, to model inputs."""


@dataclass(frozen=True, kw_only=True)
class Preprocessing:
    """Resize, centre crop and per-channel normalisation.

    Attributes:
        resize: Length of the shorter side, or height and width; None keeps the size.
        crop: Height and width of the centre crop; None does not crop.
        bicubic: Whether resizing is bicubic and not bilinear.
        mean: Subtracted from each channel in [0, 1]; grey images are broadcast to it.
        std: Divisor of each channel, applied after ``mean``.
        processor: The model's own processor, which replaces the normalisation, and
            without ``resize`` all steps; or None.
    """

    resize: int | tuple[int, int] | None = None
    crop: tuple[int, int] | None = None
    bicubic: bool = True
    mean: Sequence[float] = (0.0,)
    std: Sequence[float] = (1.0,)
    processor: Processor | None = None

    @classmethod
    def of_transformers(
        cls,
        told: Mapping[str, Any],
        options: FeatureOptions = _DEFAULTS,
        shape: Sequence[int] = _PHOTOGRAPH,
    ) -> Preprocessing:
        """Build from a transformers processor's settings, for inputs of ``shape``."""
        if options.own_processing is False:
            return cls._basic_steps(told)
        kind = import_features_library("transformers")
        own = getattr(kind, told["image_processor_type"]).from_dict(dict(told))
        mean = told.get("image_mean")
        grey = isinstance(mean, Sequence) and len(mean) == 1

        def processor(images: Tensor, resize: bool) -> Tensor:
            steps = () if resize else ("do_resize", "do_center_crop", "do_pad")
            found: Tensor = own(
                list(images if grey else images.expand(-1, 3, -1, -1)),
                input_data_format="channels_first",
                return_tensors="pt",
                **{step: False for step in steps if told.get(step)},
            )["pixel_values"]
            return found

        try:
            basic = cls._basic_steps(told)
        except KeyError, TypeError:  # it has no size of the usual kinds
            basic = cls()
        return basic._unless_unlike(processor, options, shape)

    @classmethod
    def _basic_steps(cls, told: Mapping[str, Any]) -> Preprocessing:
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
    def from_timm(
        cls, told: Mapping[str, Any], options: FeatureOptions, shape: Sequence[int]
    ) -> Preprocessing:
        """Build from the ``pretrained_cfg`` of a timm model, for stored ``shape``."""
        _, height, width = told["input_size"]
        share = told.get("crop_pct") or 0.875
        sides = int(height / share), int(width / share)
        basic = cls(
            resize=sides if told.get("crop_mode") == "squash" else max(sides),
            crop=(height, width),
            bicubic=told.get("interpolation") != "bilinear",
            mean=told["mean"],
            std=told["std"],
        )
        usual = (
            height == width
            and told.get("crop_mode") in (None, "center", "squash")
            and told.get("interpolation") in (None, "bilinear", "bicubic")
        )
        own = options.own_processing
        if own is False or (usual and own is None) or options.pixels is not None:
            return basic
        data = import_features_library("timm.data")
        transform = data.create_transform(**data.resolve_data_config(dict(told)))

        def processor(images: Tensor, resize: bool) -> Tensor:
            from torchvision.transforms.functional import to_pil_image

            images = images.expand(-1, len(told["mean"]), -1, -1)
            return torch.stack([transform(to_pil_image(image)) for image in images])

        return basic._unless_unlike(processor, options, shape)

    def _unless_unlike(
        self, processor: Processor, options: FeatureOptions, shape: Sequence[int]
    ) -> Preprocessing:
        """Return these steps if they reproduce the processor, and otherwise that."""
        own = Preprocessing(processor=processor, bicubic=self.bicubic)
        if options.own_processing is None:
            sized, image = replace(options, mean=None, std=None), _test_image(shape)
            expected = own.with_overrides(sized)(image)
            with suppress(RuntimeError, IndexError):  # a crop larger than the image
                found = self.with_overrides(sized)(image)
                spread = _ALIKE * (expected - expected.mean()).norm()
                if found.shape == expected.shape and found.dist(expected) <= spread:
                    return self
        if options.mean or options.std:
            raise InvalidArgumentError(
                "mean, std: must be omitted if the model's own image processor runs, "
                f"got {options.mean} and {options.std}; leave them out, or only "
                "resize, crop and normalize with own_processing=False"
            )
        return own

    def with_overrides(self, options: FeatureOptions) -> Preprocessing:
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
        if self.processor is not None:
            images = (255 * x).round().clamp(0, 255).to("cpu", torch.uint8)
            return self.processor(images, self.resize is None).to(x)
        if not {len(self.mean), len(self.std)} <= {1, 3}:
            raise InvalidArgumentError(
                f"mean, std: must have 1 or 3 numbers each, got {len(self.mean)} and "
                f"{len(self.std)}; give one per channel"
            )
        mean, std = (x.new_tensor(v).view(-1, 1, 1) for v in (self.mean, self.std))
        return (x - mean) / std


def _test_image(shape: Sequence[int]) -> Tensor:
    """Return one smooth image of the stored shape, whose channels differ."""
    channels, height, width = _as_images(torch.zeros(1, *shape)).shape[1:]
    down, across = torch.linspace(0, 7, height), torch.linspace(0, 9, width)
    phase = 2.0 * torch.arange(channels)[:, None, None]
    waves = (down[:, None] + phase).sin() + (across - phase).cos()
    return (128 + 60 * waves).to(torch.uint8)[None]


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
