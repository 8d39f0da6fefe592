"""Visual question-answer pairs, visual concepts and their encoding."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Any, ClassVar

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.picture_text import decode_picture
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.language.texts import Encoded, Encoder, QAPair, Text

Picture = NDArray[np.uint8]
"""An RGB image, shape ``(H, W, 3)``."""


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
        size: The model's input height and width; other images are resized.
        processor: The model's processor, which is saved with it, or None.
    """

    image_tokens: int = 16
    image_token: int = 3
    size: int = 32
    processor: Any = None

    def pair(self, text: Text) -> tuple[list[int], list[int]]:
        """Return a text's prompt tokens, with image tokens, and its target tokens."""
        before, rest = super().pair(text)
        if picture_of(text) is not None:
            first = len(self.start)
            pictured = [self.image_token] * self.image_tokens
            before = [*before[:first], *pictured, *before[first:]]
        return before, rest

    def encode(self, texts: Sequence[Text]) -> Encoded:
        """Return texts and their images as one batch."""
        return self._attach_images(super().encode(texts), texts)

    def asked(self, questions: Sequence[str | QAPair]) -> Encoded:
        """Return questions and their images as prompts for generation."""
        return self._attach_images(super().asked(questions), questions)

    def pixels(self, picture: Picture) -> Tensor:
        """Resize and normalize an image for CLIP, shape ``(3, size, size)``."""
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
        for text, picture, count in zip(texts, pictures, places, strict=True):
            if there and count > (0 if picture is None else self.image_tokens):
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
    picture = np.asarray(picture)
    if picture.dtype != np.uint8 or picture.shape[2:] != (3,) or not picture.size:
        raise InvalidArgumentError(
            f"picture: must be uint8 of shape (H, W, 3), got {picture.dtype} of shape "
            f"{picture.shape}; use np.array(PIL.Image.open(file).convert('RGB'))"
        )
    scaled = np.array(Image.fromarray(picture).resize((size, size), resample))
    values = torch.from_numpy(scaled).float() / 255
    return ((values - torch.tensor(mean)) / torch.tensor(std)).permute(2, 0, 1)
