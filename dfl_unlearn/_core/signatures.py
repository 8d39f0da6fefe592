"""Signatures of callables, whatever names their annotations use."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature; an annotation may name what only type checkers import."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)
