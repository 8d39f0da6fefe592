"""Temporary values of context variables and attributes."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar


@contextmanager
def temporarily_set[T](variable: ContextVar[T], value: T) -> Iterator[None]:
    """Give a context variable a value for a block, then restore the previous one."""
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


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
