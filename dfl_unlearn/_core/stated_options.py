"""Whether an object was built with any argument, even one that equals its default."""

from contextlib import suppress
from functools import wraps
from typing import Any

_STATED = "_has_stated_options"
_ORIGINAL = "_unrecorded"


def record_stated_options(kind: Any) -> None:
    """Make the constructor of a class note whether it was given an argument."""
    original = vars(kind).get("__init__")
    if original is None or hasattr(original, _ORIGINAL):
        return

    @wraps(original)
    def initialize(self: object, /, *values: object, **options: object) -> None:
        original(self, *values, **options)
        with suppress(AttributeError):  # a class with slots has no room for it
            object.__setattr__(self, _STATED, bool(values or options))

    setattr(initialize, _ORIGINAL, original)
    kind.__init__ = initialize


def has_stated_options(value: object) -> bool:
    """Return whether the constructor is known to have been given an argument."""
    return getattr(value, _STATED, False)


def written_members(kind: type) -> dict[str, Any]:
    """Return the members of a class as its author wrote them."""
    members = dict(vars(kind))
    if original := getattr(members.get("__init__"), _ORIGINAL, None):
        members["__init__"] = original
    return members
