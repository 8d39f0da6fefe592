"""Idefics3 models, such as SmolVLM: their prompts, images and cached vision tower."""

from dataclasses import dataclass
from hashlib import sha256
from typing import Any, ClassVar

import torch
from PIL import Image
from torch import Tensor, nn

from dfl_unlearn.language.multimodal.data import (
    Picture,
    VisualEncoder,
    normalized,
    picture_of,
)
from dfl_unlearn.language.text_records import QAPair, Text
from dfl_unlearn.language.texts import Encoder, PromptTemplate

_END = "<end_of_utterance>"
_EDGE = "<fake_token_around_image>"
_CACHED_IMAGES = 128  # 3 MB each for SmolVLM-256M

IDEFICS3 = PromptTemplate(user="User: ", assistant=f"{_END}\nAssistant:")
"""The prompt template of Idefics3 and SmolVLM."""


@dataclass(frozen=True, eq=False)
class Idefics3Encoder(VisualEncoder):
    """Encodes texts as an Idefics3 processor does with ``do_image_splitting=False``."""

    _own_template: ClassVar[PromptTemplate] = IDEFICS3
    _image_options: ClassVar[dict[str, Any]] = {"do_image_splitting": False}

    def pair(self, text: Text) -> tuple[list[int], list[int]]:
        """Return a text's prompt tokens, with image tokens, and its target tokens."""
        if self.uses_chat and self._has_chat:
            return super().pair(text)
        before, rest = Encoder.pair(self, text)
        if not isinstance(text, QAPair):
            return before, rest
        if picture_of(text) is not None:
            opening = self.template.user.rstrip()
            if self.system and not self._rule:
                opening = f"{self.system}\n{opening}"
            before = [
                *self.start,
                *self.tokens(f"{opening}{_EDGE}<global-img>"),
                *[self.image_token] * self.image_tokens,
                *self.tokens(f"{_EDGE}{text.question}{self.template.assistant}"),
            ]
        return before, self.tokens(f" {text.answer}{_END}")

    def _pixels_without_processor(self, picture: Picture) -> Tensor:
        """Return an image as a single tile, shape ``(1, 3, size, size)``."""
        images = getattr(self.processor, "image_processor", None)
        return normalized(
            picture,
            self.size,
            resample=Image.Resampling.LANCZOS,
            mean=getattr(images, "image_mean", 0.5),
            std=getattr(images, "image_std", 0.5),
        )[None]


class CachedTower:
    """The ``forward`` of a vision tower that encodes each image once while frozen.

    A tower is frozen if it has no parameters: a ``LanguageModel`` holds frozen weights
    as buffers. Images are encoded one at a time, so that a result does not depend on
    what was asked before. A copy starts empty, because its weights may differ.
    """

    def __init__(self, tower: nn.Module) -> None:
        """Wrap ``tower``; assign the result to ``tower.forward``."""
        self._tower = tower
        self._features: dict[tuple[object, ...], Tensor] = {}  # least recent first

    def __getstate__(self) -> dict[str, Any]:
        """Return the state of a copy, which has no features."""
        return {"_tower": self._tower, "_features": {}}

    def __call__(
        self,
        pixel_values: Tensor,
        patch_attention_mask: Tensor | None = None,
        **more: Any,
    ) -> Any:
        """Return the tower's output for images ``(K, 3, H, W)``."""
        from transformers.modeling_outputs import BaseModelOutputWithPooling

        tower, mask = self._tower, patch_attention_mask
        if (
            next(tower.parameters(), None) is not None
            or pixel_values.requires_grad
            or (mask is not None and not mask.all())
            or more.get("output_hidden_states")
            or more.get("output_attentions")
        ):
            return type(tower).forward(tower, pixel_values, mask, **more)
        features: Any = torch.cat([self._encode(image) for image in pixel_values])
        return BaseModelOutputWithPooling(last_hidden_state=features)

    @torch.no_grad()
    def _encode(self, image: Tensor) -> Tensor:
        """Return the features of one image, shape ``(1, patches, width)``."""
        tower = self._tower
        values = image.cpu().contiguous().view(torch.uint8)
        digest = sha256(values.numpy().tobytes()).digest()
        dtype = next(b.dtype for b in tower.buffers() if b.is_floating_point())
        # The number of threads affects the last bits.
        key = digest, image.shape, image.device, dtype, torch.get_num_threads()
        found = self._features.pop(key, None)
        if found is None:
            found = type(tower).forward(tower, image[None].to(dtype)).last_hidden_state
        self._features[key] = found
        if len(self._features) > _CACHED_IMAGES:
            del self._features[next(iter(self._features))]
        return found
