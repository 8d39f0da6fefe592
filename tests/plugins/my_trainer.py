"""Half-gossip: D-SGD whose messages are rounded to 16 bits."""

from dataclasses import dataclass, replace
from typing import ClassVar

import torch

from dfl_unlearn import trainers


@trainers.register("half-gossip")
@dataclass(frozen=True, kw_only=True)
class HalfGossip:
    """Take local steps, then average with the neighbours' rounded models."""

    form: ClassVar[str] = "atc"
    slots: ClassVar[tuple[str, ...]] = ()
    mixed: ClassVar[tuple[str, ...]] = ("params",)

    def check(self, config):
        """Accept any settings."""

    def start(self, rows, work, t):
        """Do nothing, because this trainer has no state."""

    def before(self, rows, work, t):
        """Take the local steps."""
        return work.steps(t, rows["params"], rows)

    def combine(self, heard, t):
        """Average the local model with the rounded messages."""
        rounded = heard.rows.to(torch.bfloat16).to(heard.rows.dtype)
        return replace(heard, rows=rounded).average()

    def after(self, old, new, work, t):
        """Do nothing after the mixing."""

    def message_bytes(self, size, item_size):
        """Return two bytes for each parameter."""
        return 2 * size
