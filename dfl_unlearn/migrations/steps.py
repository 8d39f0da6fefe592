"""Upgrade of a stored file by one step for each format that it has missed."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from dfl_unlearn.migrations.release import FIRST_COMMON, RELEASE

Step = Callable[[dict[str, Any]], dict[str, Any]]


@dataclass(frozen=True, kw_only=True)
class Steps:
    """The steps of one kind of file; calling it returns a file in the present format.

    Attributes:
        to: The step that leads to each format. It gets the format before its own, and
            that of ``FIRST_COMMON`` gets all of ``earlier``. A format without a step
            changes only the number.
        earlier: The numbers that the file had before ``FIRST_COMMON``; None stands for
            a file without one.
    """

    to: Mapping[int, Step] = field(default_factory=dict)
    earlier: Collection[int | None] = ()

    def __call__(self, stored: dict[str, Any]) -> dict[str, Any]:
        """Apply the missed steps in order; an unknown format stays as it is."""
        number = stored.get("format")
        if number in self.earlier:
            first = FIRST_COMMON
        elif number in range(FIRST_COMMON, RELEASE):
            first = int(stored["format"]) + 1
        else:
            return stored
        for target in range(first, RELEASE + 1):
            stored = self.to.get(target, dict)(stored) | {"format": target}
        return stored
