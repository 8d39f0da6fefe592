"""Visual question-answer pairs, visual concepts and their encoding."""

import copy
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from hashlib import sha256
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.picture_text import decode_picture
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.language.chat_templates import with_fixed_date
from dfl_unlearn.language.text_records import QAPair, Text
from dfl_unlearn.language.texts import PLAIN, Encoded, Encoder, PromptTemplate

Picture = NDArray[np.uint8]
"""An RGB image, shape ``(H, W, 3)``."""
LLAVA = PromptTemplate(user="USER: ", assistant=" ASSISTANT:")
"""The prompt template of llava-1.5."""


class _AboutPicture(str):
    """A question whose message also holds an image."""


@dataclass(frozen=True, kw_only=True, eq=False)
class VisualQA(QAPair):
    """A question-answer pair with an optional image.

    Attributes:
        picture: The image that precedes the question, or None.
        masked: Parts of the answer that deliberately differ from the original model's;
            see ``siu.dual_masked``.
    """

    picture: Picture | None = None
    masked: tuple[str, ...] = ()

    def contents(self) -> list[str]:
        """Return the texts, and the size and hash of the image."""
        if self.picture is None:
            return super().contents()
        pixels = np.asarray(self.picture)
        digest = sha256(pixels.tobytes()).hexdigest()
        return [*super().contents(), str(pixels.shape), digest]


@dataclass(frozen=True, kw_only=True, eq=False)
class ConceptSpec:
    """A visual concept: a person or object that a model recognizes in images.

    Attributes:
        name: Its name.
        picture: One image of it, a ``Picture``; stored settings have it as a string.
        appearance: A description of its appearance, e.g. ``"a red ball"``.
        facts: Text-only questions about it, with their answers.
    """

    name: str
    picture: Any
    appearance: str
    facts: tuple[QAPair, ...]

    holds_samples: ClassVar[bool] = True

    def __repr__(self) -> str:
        """Return only the name, so that no table or log shows the image."""
        return f"ConceptSpec({self.name!r})"

    def __post_init__(self) -> None:
        """Check the image and the facts.

        Raises:
            InvalidArgumentError: If the image is not RGB, or there is no fact.
        """
        validate.of_type(str, name=self.name, appearance=self.appearance)
        if not hasattr(self.picture, "ndim"):
            object.__setattr__(self, "picture", decode_picture(self.picture))
        if self.picture.ndim != 3 or self.picture.shape[2] != 3 or not self.facts:
            raise InvalidArgumentError(
                f"concept: {self.name} must have a picture of shape (H, W, 3) and a "
                f"fact, got {self.picture.shape} and {len(self.facts)} facts"
            )


@dataclass(frozen=True, eq=False)
class VisualEncoder(Encoder):
    """Tokenizes questions and preprocesses their images.

    Attributes:
        image_tokens: Number of placeholder tokens per image.
        image_token: Their id.
        size: The model's input height and width; without a processor, images are
            resized to it.
        processor: The model's processor, which prepares images and chats, or None.
    """

    image_tokens: int = 16
    image_token: int = 3
    size: int = 32
    processor: Any = None

    _own_template: ClassVar[PromptTemplate] = LLAVA
    _image_options: ClassVar[dict[str, Any]] = {}

    def __post_init__(self) -> None:
        """Check the arguments."""
        super().__post_init__()
        validate.integer(image_tokens=self.image_tokens, size=self.size, at_least=1)
        validate.integer(image_token=self.image_token, at_least=0)
        if isinstance(self.processor, str | Path) and not self._rule:
            raise InvalidArgumentError(
                "processor: must be a processor, got the name "
                f"{validate.safe_repr(self.processor)}; load it with "
                "AutoProcessor.from_pretrained, or leave it out"
            )

    def _sample_texts(self) -> list[Text]:
        picture = np.zeros((1, 1, 3), np.uint8)
        pictured = VisualQA(question="Why?", answer="A", picture=picture)
        return [*super()._sample_texts(), pictured]

    @cached_property
    def uses_chat(self) -> bool:
        """Whether a chat template prepares the texts."""
        is_stated = self.template is not PLAIN and self.template != self._own_template
        return (self._has_chat and not is_stated) if self.chat is None else self.chat

    @property
    def _has_processor(self) -> bool:
        return hasattr(self.processor, "image_processor") and not self._is_manual

    @property
    def _has_chat(self) -> bool:
        return self._has_processor and bool(self.processor.chat_template)

    @cached_property
    def _image_ids(self) -> list[int]:
        """The tokens that stand for any one image."""
        if not self._has_processor or getattr(self.processor, "patch_size", 1) is None:
            return [self.image_token] * self.image_tokens
        inputs = self.processor(
            text=[self.tokenizer.convert_ids_to_tokens(self.image_token)],
            images=[Image.new("RGB", (self.size, self.size))],
            add_special_tokens=False,
            **self._image_options,
        )
        return list(inputs["input_ids"][0])

    def pair(self, text: Text) -> tuple[list[int], list[int]]:
        """Return a text's prompt tokens, with image tokens, and its target tokens."""
        if not isinstance(text, VisualQA) or text.picture is None:
            return super().pair(text)
        before, rest = super().pair(
            replace(text, question=_AboutPicture(text.question))
        )
        first = last = len(self.start)
        if self.uses_chat and self._has_chat:  # the template has placed the image
            first = before.index(self.image_token)
            last = first + 1
        return [*before[:first], *self._image_ids, *before[last:]], rest

    @property
    def _chat_renderer(self) -> Any:
        return self.processor if self._has_chat else self.tokenizer

    def _chat_template(self) -> str:
        if not self._has_chat:
            return super()._chat_template()
        return with_fixed_date(self.processor.chat_template)

    def _turn(self, role: str, text: str) -> dict[str, Any]:
        if not self._has_chat:
            return super()._turn(role, text)
        parts = [{"type": "image"}] * isinstance(text, _AboutPicture)
        return {"role": role, "content": [*parts, {"type": "text", "text": text}]}

    def _rendered(self, messages: list[dict[str, Any]]) -> list[int]:
        if not self._has_chat:
            return super()._rendered(messages)
        text = self._chat_text(messages, self._chat_template())
        has_start = bool(self.start) and text.startswith(self.tokenizer.bos_token)
        return list(self.tokenizer(text, add_special_tokens=not has_start)["input_ids"])

    def save(self, folder: Path) -> None:
        """Save the tokenizer, and the processor with this encoder's chat template."""
        processor, tokenizer = copy.copy(self.processor), copy.deepcopy(self.tokenizer)
        if self.uses_chat and self._has_chat:
            processor.chat_template = tokenizer.chat_template = self.as_chat_template()
        if processor is not None:
            processor.save_pretrained(folder)
        tokenizer.save_pretrained(folder)

    def encode(self, texts: Sequence[Text]) -> Encoded:
        """Return texts and their images as one batch."""
        return self._attach_images(super().encode(texts), texts)

    def asked(self, questions: Sequence[str | QAPair]) -> Encoded:
        """Return questions and their images as prompts for generation."""
        return self._attach_images(super().asked(questions), questions)

    def pixels(self, picture: Picture) -> Tensor:
        """Return an image as the model takes it, ``(..., 3, size, size)``."""
        if not self._has_processor:
            return self._pixels_without_processor(picture)
        images = self.processor.image_processor(
            [_as_image(picture)], return_tensors="pt", **self._image_options
        )
        return torch.as_tensor(images["pixel_values"][0])

    def _pixels_without_processor(self, picture: Picture) -> Tensor:
        """Resize and normalize an image for CLIP."""
        return normalized(
            picture,
            self.size,
            resample=Image.Resampling.BICUBIC,
            mean=(0.48145466, 0.4578275, 0.40821073),
            std=(0.26862954, 0.26130258, 0.27577711),
        )

    def _attach_images(self, batch: Encoded, texts: Sequence[Any]) -> Encoded:
        """Add the texts' images to a batch."""
        pictures = [picture_of(text) for text in texts]
        there = [self.pixels(each) for each in pictures if each is not None]
        places = (batch.ids == self.image_token).sum(dim=1).tolist()
        expected = self._image_ids.count(self.image_token)
        for text, picture, count in zip(texts, pictures, places, strict=True):
            if there and count > (0 if picture is None else expected):
                token = self.tokenizer.convert_ids_to_tokens(self.image_token)
                raise InvalidArgumentError(
                    f"texts: must not contain {token}, got it in "
                    f"{validate.safe_repr(getattr(text, 'question', text))} or its "
                    "answer; remove it, the encoder places the image"
                )
        return replace(
            batch,
            pictured=torch.tensor([picture is not None for picture in pictures]),
            pixels=torch.stack(there) if there else None,
        )


def picture_of(text: object) -> Picture | None:
    """Return a text's image, or None."""
    return text.picture if isinstance(text, VisualQA) else None


def check_questions(questions: Sequence[str]) -> None:
    """Check that ``questions`` is a tuple or list of questions with words."""
    validate.of_type(
        (tuple, list), "write one question as ('What is this?',)", questions=questions
    )
    if not all(isinstance(each, str) and each.strip() for each in questions):
        raise InvalidArgumentError(
            "questions: must each be a text with words, got "
            f"{validate.safe_repr(questions)}; ask for the name, as in 'What is this?'"
        )


def normalized(
    picture: Picture,
    size: int,
    *,
    resample: Image.Resampling,
    mean: float | Sequence[float],
    std: float | Sequence[float],
) -> Tensor:
    """Return an image resized and standardized per channel, ``(3, size, size)``.

    Raises:
        InvalidArgumentError: If it is not an RGB array of bytes.
    """
    scaled = np.array(_as_image(picture).resize((size, size), resample))
    values = torch.from_numpy(scaled).float() / 255
    return ((values - torch.tensor(mean)) / torch.tensor(std)).permute(2, 0, 1)


def _as_image(picture: Picture) -> Image.Image:
    picture = np.asarray(picture)
    if picture.dtype != np.uint8 or picture.shape[2:] != (3,) or not picture.size:
        raise InvalidArgumentError(
            f"picture: must be uint8 of shape (H, W, 3), got {picture.dtype} of shape "
            f"{picture.shape}; use np.array(PIL.Image.open(file).convert('RGB'))"
        )
    return Image.fromarray(picture)
