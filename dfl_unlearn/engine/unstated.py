"""Placeholders for the settings that a ``SimulationConfig`` leaves to ``converging``.

A placeholder acts as the plain value, so that the stated settings can be validated at
once. Its mark is part of the value, and therefore survives copies of the configuration,
such as those of ``dataclasses.replace``.
"""

import copy
from typing import cast

_MARK = "_is_unstated"


class _Integer(int):
    """An integer that can carry the mark."""


class _String(str):
    """A string that can carry the mark."""


def unstated[T](plain: T) -> T:
    """Return a placeholder that equals an integer, a string or a dataclass."""
    marked: object
    if isinstance(plain, int):
        marked = _Integer(plain)
    elif isinstance(plain, str):
        marked = _String(plain)
    else:
        marked = copy.copy(plain)
    vars(marked)[_MARK] = True
    return cast(T, marked)


def is_unstated(value: object) -> bool:
    """Return whether a value is a placeholder."""
    return getattr(value, _MARK, False) is True
