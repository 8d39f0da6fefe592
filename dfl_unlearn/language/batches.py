"""Batches of tokenized texts: padded for training, packed, or padded for generation.

Masks come from lengths, never from the padding token.
"""

from dataclasses import dataclass, replace

import torch
from torch import Tensor

IGNORED = -100
"""Label of tokens that are excluded from the loss."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Encoded:
    """A batch of tokenized texts, padded on the right.

    Attributes:
        ids: Shape ``(B, T)``.
        labels: The ids at the loss targets, ``IGNORED`` elsewhere.
        lengths: Number of tokens of each text, shape ``(B,)``.
        pictured: Whether each text has an image, ``(B,)``; None if none has.
        pixels: The images, in the order of their texts, ``(K, 3, H, W)``.
    """

    ids: Tensor
    labels: Tensor
    lengths: Tensor
    pictured: Tensor | None = None
    pixels: Tensor | None = None

    @property
    def mask(self) -> Tensor:
        """1 for tokens of the text, 0 for padding, shape ``(B, T)``."""
        return (torch.arange(self.ids.shape[1]) < self.lengths[:, None]).long()

    @property
    def counted(self) -> Tensor:
        """Whether token t + 1 is a loss target, bool, shape ``(B, T - 1)``."""
        return self.labels[:, 1:] != IGNORED

    def __len__(self) -> int:
        """Number of texts."""
        return len(self.ids)

    def take(self, rows: Tensor) -> Encoded:
        """Return some of the texts, with no more padding than they need."""
        lengths = self.lengths[rows]
        longest = int(lengths.max())
        found = Encoded(
            ids=self.ids[rows, :longest],
            labels=self.labels[rows, :longest],
            lengths=lengths,
        )
        if self.pictured is None or self.pixels is None:
            return found
        pictured = self.pictured[rows]
        place = self.pictured.cumsum(0)[rows[pictured]] - 1
        return replace(found, pictured=pictured, pixels=self.pixels[place])

    def inputs(self, like: Tensor) -> dict[str, Tensor]:
        """Return the inputs of a transformers model, on the device of ``like``.

        Images also take its dtype. The batch itself stays on the CPU.
        """
        ids, mask = self.ids.to(like.device), self.mask.to(like.device)
        given = {"input_ids": ids, "attention_mask": mask}
        if self.pixels is not None and len(self.pixels):
            given["pixel_values"] = self.pixels.to(like)
        return given


@dataclass(frozen=True, kw_only=True, eq=False)
class Packed(Encoded):
    """Texts packed into long rows to minimize padding.

    ``places`` is the position of each token in its text, shape ``(B, T)``.
    """

    places: Tensor

    @classmethod
    def of(cls, batch: Encoded, width: int = 64) -> Packed:
        """Pack a batch into rows of ``width``, or of its longest text's length."""
        ends = batch.lengths.tolist()
        width = max(width, *ends)
        rows: list[list[int]] = []
        for text in sorted(range(len(ends)), key=lambda k: -ends[k]):
            for row in rows:
                if sum(ends[k] for k in row) + ends[text] <= width:
                    row.append(text)
                    break
            else:
                rows.append([text])
        ids = torch.zeros(len(rows), width, dtype=torch.long)
        found = cls(
            ids=ids,
            labels=torch.full_like(ids, IGNORED),
            lengths=torch.full((len(rows),), width),
            places=torch.zeros_like(ids),
        )
        for number, row in enumerate(rows):
            start = 0
            for text in row:
                here = slice(start, start + ends[text])
                found.ids[number, here] = batch.ids[text, : ends[text]]
                found.labels[number, here] = batch.labels[text, : ends[text]]
                found.labels[number, start] = IGNORED  # do not predict across texts
                found.places[number, here] = torch.arange(ends[text])
                start = here.stop
        return found

    def inputs(self, like: Tensor) -> dict[str, Tensor]:
        """Return the model inputs; a new text begins where the positions reset."""
        ids, places = self.ids.to(like.device), self.places.to(like.device)
        return {"input_ids": ids, "position_ids": places}


class Asked(Encoded):
    """Questions without answers, padded on the left."""

    @property
    def mask(self) -> Tensor:
        """1 for tokens of the text, 0 for padding, shape ``(B, T)``."""
        return super().mask.flip(1)
