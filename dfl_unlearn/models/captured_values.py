"""The values that a user's function reaches besides its arguments."""

import dis
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from inspect import isfunction, ismethod
from types import CodeType, FunctionType, ModuleType

import numpy as np
from torch import Tensor, nn

_LIBRARIES = {*sys.stdlib_module_names, "dfl_unlearn", "numpy", "scipy", "torch"}
_DEPTH = 8


def captured_arrays(function: object) -> dict[str, object]:
    """Return the arrays and modules that a callable reaches, by their paths.

    It follows outer variables, defaults, attributes, containers and the helpers that
    it calls, but not the code of the standard and numerical libraries.
    """
    arrays: dict[str, object] = {}
    seen: dict[int, object] = {}
    level = dict(_parts(function))
    for _ in range(_DEPTH):
        inner: dict[str, object] = {}
        for path, value in level.items():
            if id(value) in seen:
                continue
            seen[id(value)] = value
            if isinstance(value, Tensor | np.ndarray | nn.Module):
                arrays[path] = value
            elif hasattr(type(value), "to_numpy"):  # a Series or a DataFrame
                arrays[path] = np.asarray(value)
            else:
                inner |= {f"{path}.{name}": part for name, part in _parts(value)}
        level = inner
    return arrays


def _parts(value: object) -> Iterator[tuple[str, object]]:
    """Yield what a value refers to directly."""
    if isinstance(value, partial):
        yield from _parts(value.func)
        yield from {"args": value.args, **value.keywords}.items()
    elif ismethod(value):
        yield from _parts(value.__self__)
    elif isfunction(value):
        yield from _variables(value)
    elif isinstance(value, Mapping):
        yield from ((str(key), part) for key, part in value.items())
    elif isinstance(value, list | tuple):
        yield from ((str(key), part) for key, part in enumerate(value))
    elif not isinstance(value, ModuleType):
        kind = value if isinstance(value, type) else type(value)
        is_record = isinstance(value, nn.Module) or kind.__name__.endswith("Namespace")
        for base in reversed(kind.__mro__):
            if _is_users(base.__module__):
                yield from vars(base).items()
        if kind is not value and (is_record or _is_users(kind.__module__)):
            yield from getattr(value, "__dict__", {}).items()
            slots = getattr(kind, "__slots__", ())
            yield from ((name, getattr(value, name, None)) for name in slots)


def _variables(function: FunctionType) -> Iterator[tuple[str, object]]:
    """Yield a function's global and outer variables, and its defaults."""
    code, outer = function.__code__, function.__globals__
    if _is_users(outer.get("__name__")):
        yield from ((name, outer.get(name)) for name in _global_names(code))
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the variable is not bound yet
            yield name, cell.cell_contents
    positional = reversed(code.co_varnames[: code.co_argcount])
    yield from zip(positional, reversed(function.__defaults__ or ()), strict=False)
    yield from (function.__kwdefaults__ or {}).items()


def _global_names(code: CodeType) -> Iterator[str]:
    for instruction in dis.get_instructions(code):
        if instruction.opname == "LOAD_GLOBAL":
            yield instruction.argval
        elif isinstance(instruction.argval, CodeType):  # e.g. a comprehension
            yield from _global_names(instruction.argval)


def _is_users(module: object) -> bool:
    return str(module).partition(".")[0] not in _LIBRARIES
