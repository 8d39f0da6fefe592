"""Options and members that serve only stored work, and that a new user need not see.

They keep working, but ``repr``, the reference, ``dfl-unlearn list`` and the lists in
error messages leave them out. ``contributing/formats.md`` describes them.
"""

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import Field, fields, is_dataclass
from reprlib import recursive_repr
from typing import Any, TypeVar

E = TypeVar("E", bound=Callable[..., Any])

_NAMES = "_for_stored_work"
_IS_COMPLETE = ContextVar("repr_is_complete", default=False)


def for_stored_work(*names: str, **resolved_defaults: object) -> Callable[[E], E]:
    """Return a decorator that marks options or members of a class or a function.

    Put it above ``dataclass``. The generated ``repr`` then shows a marked field only if
    it differs from its default.

    Args:
        *names: The options and members.
        **resolved_defaults: Further fields, each with the value by which
            ``__post_init__`` replaces its default.

    Returns:
        The decorator, which changes its argument in place.
    """

    def mark(entry: Any) -> Any:
        setattr(entry, _NAMES, frozenset({*names, *resolved_defaults}))
        if _has_generated_repr(entry):
            defaults = {x.name: x.default for x in fields(entry) if x.name in names}
            entry.__repr__ = _repr_without(entry, defaults | resolved_defaults)
        return entry

    return mark


def earlier_names(entry: object) -> frozenset[str]:
    """Return the marked names of a function, or of a class and its subclasses."""
    return getattr(entry, _NAMES, frozenset())


def complete_repr(value: object) -> str:
    """Return ``repr(value)`` with all marked fields, also those of nested objects.

    A stored digest or noise key that covers a user's object by its text needs this.
    """
    token = _IS_COMPLETE.set(True)
    try:
        return repr(value)
    finally:
        _IS_COMPLETE.reset(token)


def _has_generated_repr(entry: Any) -> bool:
    # ``dataclass`` wraps the method that it writes, and keeps one that the class has.
    return is_dataclass(entry) and hasattr(vars(entry).get("__repr__"), "__wrapped__")


def _repr_without(kind: Any, defaults: dict[str, object]) -> Callable[[Any], str]:
    """Return the ``__repr__`` of a dataclass that omits some fields at these values."""
    printed = [each for each in fields(kind) if each.repr]

    def is_shown(self: object, field: Field[Any]) -> bool:
        if _IS_COMPLETE.get() or field.name not in defaults:
            return True
        return bool(getattr(self, field.name) != defaults[field.name])

    @recursive_repr()
    def describe(self: object) -> str:
        names = [each.name for each in printed if is_shown(self, each)]
        options = ", ".join(f"{name}={getattr(self, name)!r}" for name in names)
        return f"{type(self).__qualname__}({options})"

    return describe
