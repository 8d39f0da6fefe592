"""The optional members of users' classes, told from hyperparameters by their types."""

from collections.abc import Callable
from difflib import get_close_matches
from types import FunctionType
from typing import Any, overload

import numpy as np

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidTypeError
from dfl_unlearn.registry import field_names

FLAG = (bool, np.bool_)


class Hook[T]:
    """A member of a record that reads the attribute of its name from ``_owner``.

    It is read on use, since a property may compute or raise. An attribute of another
    type than ``kind`` is a hyperparameter, and the hook then has its default.
    """

    def __init__(self, kind: Any, default: T) -> None:
        """Declare the type, as ``isinstance`` takes it, and the default."""
        self._kind, self._default = kind, default

    def __set_name__(self, record: type, name: str) -> None:
        """Learn the hook's name."""
        self._name = name

    @overload
    def __get__(self, record: None, kind: type) -> Hook[T]: ...
    @overload
    def __get__(self, record: object, kind: type) -> T: ...
    def __get__(self, record: Any, kind: type) -> Any:
        """Return the owner's attribute; refuse one that hides an inherited hook."""
        if record is None:
            return self
        owner, name = record._owner, self._name
        found = getattr(owner, name, self._default)
        if found is self._default or isinstance(found, self._kind):
            return found
        for base in () if found is None else type(owner).__mro__[1:]:
            hidden = vars(base).get(name)
            is_hidden = hidden is not getattr(type(owner), name, None)
            if is_hidden and isinstance(hidden, FunctionType | property):
                raise InvalidTypeError(
                    f"{name}: must keep the meaning that it has in {base.__name__}, "
                    f"got {validate.safe_repr(found)} in {type(owner).__name__}; give "
                    "that hyperparameter another name"
                )
        return self._default


def flag(default: bool = False) -> Hook[bool]:
    """Return the hook of a truth value."""
    return Hook(FLAG, default)


def function() -> Hook[Callable[..., Any] | None]:
    """Return the hook of an optional method."""
    return Hook(Callable, None)


def declared_names(
    owner: object, hook: str, allowed: tuple[str, ...]
) -> frozenset[Any] | None:
    """Return the names that an attribute lists; None if it is no declaration."""
    found = getattr(owner, hook, None)
    names = [found] if isinstance(found, str) else found
    if not isinstance(names, set | frozenset | tuple | list):
        return None
    if not all(isinstance(name, str) for name in names):
        return None
    is_set = isinstance(found, set | frozenset)
    if not is_set and _is_hyperparameter(owner, hook, names, allowed):
        return None
    for name in names:
        validate.one_of(allowed, **{hook: name})
    if isinstance(found, str):
        raise InvalidTypeError(
            f"{hook}: must be a set of names, got {found!r}; write {{{found!r}}}"
        )
    return frozenset(names)


def declared_name(owner: object, hook: str, allowed: tuple[str, ...]) -> Any:
    """Return the name that an attribute states; None if it is no declaration."""
    found = getattr(owner, hook, None)
    if not isinstance(found, str) or _is_hyperparameter(owner, hook, [found], allowed):
        return None
    validate.one_of(allowed, **{hook: found})
    return found


def _is_hyperparameter(
    owner: object, hook: str, names: Any, allowed: tuple[str, ...]
) -> bool:
    """Return whether a constructor takes the names, and none resembles a valid one."""
    kind = owner if isinstance(owner, type) else type(owner)
    return hook in (field_names(kind) or ()) and not any(
        get_close_matches(name.lower(), allowed, cutoff=0.8) for name in names
    )
