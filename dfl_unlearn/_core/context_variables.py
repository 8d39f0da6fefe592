"""Temporary values of context variables and attributes."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar


@contextmanager
def temporarily_set[T](variable: ContextVar[T], value: T) -> Iterator[None]:
    """Give a context variable a value for a block, then restore the previous one."""
    with variable.set(value):
        yield


@contextmanager
def temporarily_replaced(owner: object, **attributes: object) -> Iterator[None]:
    """Replace attributes of an object for a block, then restore the previous ones."""
    before = {name: getattr(owner, name) for name in attributes}
    for name, value in attributes.items():
        setattr(owner, name, value)
    try:
        yield
    finally:
        for name, value in before.items():
            setattr(owner, name, value)
