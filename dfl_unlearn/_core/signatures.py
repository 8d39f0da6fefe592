"""Signatures of callables, whatever names their annotations use."""

import inspect
from annotationlib import Format, ForwardRef
from collections.abc import Callable
from typing import Any, Literal, get_args, get_origin, get_type_hints


def signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature; an annotation may name what only type checkers import."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def evaluated_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature with types for annotations; ``Any`` for an unknown name."""
    try:
        found = inspect.signature(function, eval_str=True)
    except NameError:
        found = signature(function)
    parameters = [
        each.replace(annotation=Any) if _is_unresolved(each.annotation) else each
        for each in found.parameters.values()
    ]
    return found.replace(parameters=parameters)


def field_types(kind: Any) -> dict[str, Any]:
    """Return the types of a class's fields; ``Any`` for an unknown name."""
    hints = get_type_hints(kind, format=Format.FORWARDREF)
    return {name: Any if _is_unresolved(hint) else hint for name, hint in hints.items()}


def _is_unresolved(annotation: Any) -> bool:
    if get_origin(annotation) is Literal:  # its strings are values, and not names
        return False
    is_name = isinstance(annotation, str | ForwardRef)
    return is_name or any(map(_is_unresolved, get_args(annotation)))
