"""Digest of a user's code and objects, to notice that a stored result is outdated.

It covers the bytecode of the user's functions and classes, and everything they reach
through globals, closures and attributes. Comments, docstrings, positions and the rest
of the file do not count, so it works alike in scripts and notebooks. Library code
counts by name only. Files that the code reads are not covered.

A release must not change a digest. This package's fields therefore count by name, and
only where they differ from their defaults; its prose does not count. Neither does a
field with ``metadata={"derived": True}``, which says nothing that the others do not.
Nor do our private names, or what our models and layers derive; see ``given_parts``.
"""

import dis
import inspect
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import Field, fields, is_dataclass
from functools import cached_property, partial
from hashlib import sha256
from importlib.util import find_spec
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from scipy.sparse import issparse
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn._core.settings_serialization import field_default
from dfl_unlearn._core.stated_options import is_bare, written_members
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.source_records import find
from dfl_unlearn.experiment.sweeps.given_parts import (
    given_attributes,
    is_private,
    model_parts,
)
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.registry import is_ours
from dfl_unlearn.topology.graph import Topology

_INSTALLED = {"site-packages", "dist-packages"}
_MUTATORS = {"append", "extend", "add", "update", "setdefault", "pop", "clear"}
_PROSE = {"note", "notes", "credit"}
_NO_EFFECT = {  # on a measured value, beyond what ``data_identifiers`` yields
    "MetricInfo": {"direction"},
    "GraphData": {"source"},
    "PeerData": {"origin", "records", "test_dropped", "layout", "reduced_from"},
}


def source_digest(value: object, *, weights: bool = True) -> str:
    """Return 16 hex digits; without ``weights``, parameters count by shape only."""
    entry = getattr(value, "__wrapped__", value)
    defined = isinstance(entry, type | FunctionType)
    package = _top_package(entry.__module__) if defined else ""
    return Digester(package, weights).digest(value)[:16]


def _top_package(module: object) -> str:
    return str(module).partition(".")[0]


def our_fields(kind: type) -> set[str]:
    """Return the fields of a dataclass that this package declares, also in a base."""
    bases = [base for base in kind.__mro__ if is_ours(base) and is_dataclass(base)]
    declared = {each for base in bases for each in fields(base)}
    return {each.name for each in fields(kind) if each in declared}


def is_generated(member: object) -> bool:
    """Return whether ``dataclass`` wrote a method, from all inherited fields."""
    if not isinstance(member, FunctionType):
        return False
    code = getattr(inspect.unwrap(member), "__code__", member.__code__)
    return code.co_qualname.startswith("__create_fn__")


def source_positions(data: PeerData) -> object:
    """Return each sample's position among the training samples of its source."""
    return find(data.origin, data.source_records.train_origin)


def data_identifiers(data: PeerData) -> Iterator[object]:
    """Yield the ids, forgotten test samples and input names, if the data have any."""
    optional = data.ids, data.source_records.test_ids, data.test_dropped
    yield from (x for x in optional if x is not None)
    if data.layout is not None and not (
        data.layout.positional and data.layout.reducible
    ):
        yield str(data.layout)


class Digester:
    """Hashes values recursively; ``package`` is user code even if it is installed."""

    def __init__(self, package: str, weights: bool) -> None:
        """Start without known values."""
        self._package, self._weights = package, weights
        self._known: dict[int, tuple[object, str]] = {}

    def digest(self, value: Any) -> str:
        """Return the SHA-256 of a value and of all that it reaches."""
        if value is None or isinstance(value, int | float | complex | str | bytes):
            return sha256(repr(value).encode()).hexdigest()
        if id(value) not in self._known:
            self._known[id(value)] = value, "cycle"
            found = sha256()
            for part in self._parts(value):
                found.update(self.digest(part).encode())
            self._known[id(value)] = value, found.hexdigest()
        return self._known[id(value)][1]

    def field_parts(self, value: Any) -> Iterator[object]:
        """Yield the names and values of those fields of a dataclass that count."""
        ours = our_fields(type(value))
        ignored = ours & _NO_EFFECT.get(type(value).__name__, set())
        if isinstance(value, Assumption) and isinstance(value.value, str):
            ignored = {"value"}  # a description
        for each in sorted(fields(value), key=lambda each: each.name):
            if each.name in ignored:
                continue
            if each.name not in ours or self.is_stated(value, each):
                yield from (each.name, getattr(value, each.name, None))
        if isinstance(value, PeerData):
            yield source_positions(value)
            yield from data_identifiers(value)

    def is_stated(self, value: Any, field: Field[Any]) -> bool:
        """Return whether our field is neither prose, nor derived, nor its default."""
        if field.name in _PROSE or field.metadata.get("derived"):
            return False
        held = getattr(value, field.name, None)
        return not self._equal(held, field_default(field))

    def members(self, kind: type) -> dict[str, Any]:
        """Return a user's class members; its own fields replace generated methods."""
        members = {
            k: x for k, x in written_members(kind).items() if not is_generated(x)
        }
        if is_dataclass(kind):
            ours = our_fields(kind)
            members["own fields"] = [
                (each.name, each.default, each.default_factory)
                for each in fields(kind)
                if each.name not in ours
            ]
        return members

    def _equal(self, one: object, other: object) -> bool:
        return type(one) is type(other) and self.digest(one) == self.digest(other)

    def _is_user_code(self, module: object) -> bool:
        top = _top_package(module)
        if top == "dfl_unlearn" or top in sys.stdlib_module_names - {"__main__"}:
            return False
        file = getattr(sys.modules.get(top), "__file__", None) or ""
        own = top in (self._package, "__main__")
        return own or _INSTALLED.isdisjoint(Path(file).parts)

    def _parts(self, value: Any) -> Iterator[object]:
        if isinstance(value, type):
            yield from self._class_parts(value)
        elif isinstance(value, FunctionType):
            yield from self._function_parts(value)
        elif isinstance(value, ModuleType):
            yield value.__name__
        elif isinstance(value, Tensor | np.ndarray):
            yield from self._array_parts(value)
        elif issparse(value):
            rows = value.tocsr()
            yield from (rows.shape, rows.indptr, rows.indices, rows.data)
        elif isinstance(value, Topology):
            yield from (value.fingerprint(), value.labels, value.left)
        elif isinstance(value, Mapping):
            yield from value.items()
        elif isinstance(value, list | tuple):
            yield from value
        elif isinstance(value, set | frozenset):
            yield from sorted(map(self.digest, value))
        elif isinstance(value, partial):
            yield from (value.func, value.args, value.keywords, vars(value).get("info"))
        elif isinstance(value, MethodType):
            yield from (value.__func__, value.__self__)
        elif isinstance(value, property | cached_property):
            yield value.fget if isinstance(value, property) else value.func
        else:
            yield from self._object_parts(value)

    def _object_parts(self, value: Any) -> Iterator[object]:
        if isinstance(value, FlatModel):
            for tensor in value.uncounted_weights():
                self._known[id(tensor)] = (
                    tensor,
                    f"{tensor.dtype} {tuple(tensor.shape)}",
                )
            yield model_parts(value, partial(source_digest, weights=False))
        elif isinstance(value, PeerData) and is_ours(value):
            yield _DataDigester(self._package, self._weights).digest(value)
        else:
            yield from self._instance_parts(value)
            if is_bare(value):
                yield "stands for its name"

    def _array_parts(self, value: Any) -> Iterator[object]:
        if isinstance(value, Tensor):
            if is_lazy(value):
                return
            yield from (str(value.dtype), tuple(value.shape))
            if value.requires_grad and not self._weights:
                return
            flat = value.detach().cpu().to_dense().reshape(-1).contiguous()
            value = flat.view(torch.uint8).numpy()
        yield from (value.dtype.str, value.shape)
        if value.dtype.hasobject:
            yield value.tolist()
        else:
            yield sha256(value.tobytes()).hexdigest()

    def _instance_parts(self, value: Any) -> Iterator[object]:
        kind = type(value)
        yield from (kind, getattr(value, "__wrapped__", None))
        ours = is_ours(kind)
        own = self._is_user_code(kind.__module__)
        if is_dataclass(value):
            yield from self.field_parts(value)
        elif hasattr(value, "__dict__") and (
            isinstance(value, nn.Module | FlatModel)
            or own
            or (ours and callable(value))
        ):
            yield from self._attribute_parts(value)
        elif hasattr(value, "__array__"):
            yield np.asarray(value)
        elif " at 0x" not in (text := repr(value)):
            yield text

    def _attribute_parts(self, value: Any) -> Iterator[object]:
        for name, held in given_attributes(value).items():
            if not isinstance(getattr(type(value), name, None), cached_property):
                yield from (name, held)

    def _name(self, entry: Any) -> str:
        """Return the name by which a class or a function counts."""
        return "" if is_private(entry) else str(entry.__qualname__)

    def _class_parts(self, kind: type) -> Iterator[object]:
        yield self._name(kind)
        if not self._is_user_code(kind.__module__):
            return
        yield kind.__bases__
        for name, member in sorted(self.members(kind).items()):
            special = name.startswith(("__", "_abc_"))
            if not special or isinstance(member, FunctionType):
                yield from (name, member)

    def _function_parts(self, function: FunctionType) -> Iterator[object]:
        known = vars(function)
        yield from (self._name(function), known.get("__wrapped__"), known.get("info"))
        if not self._is_user_code(function.__globals__.get("__name__")):
            return
        yield from (function.__defaults__, function.__kwdefaults__)
        code = function.__code__
        steps = list(_instructions(code))
        yield from (code.co_varnames, steps)
        scope = dict(function.__globals__)
        for name, cell in zip(
            code.co_freevars, function.__closure__ or (), strict=True
        ):
            with suppress(ValueError):  # not assigned yet
                scope[name] = cell.cell_contents
        loads = ("LOAD_GLOBAL", "LOAD_DEREF", "LOAD_NAME")
        read = {name for step, name in steps if step in loads}
        read -= {*_mutated_names(steps), *code.co_cellvars}
        attributes = {name for step, name in steps if step.endswith(("ATTR", "METHOD"))}
        for name in sorted(read & scope.keys()):
            yield from self._reached(scope[name], attributes, set())
        for step, name in steps:
            if step == "IMPORT_NAME":
                yield from self._imported_sources(name)

    def _reached(self, value: Any, names: set[str], seen: set[int]) -> Iterator[object]:
        """Yield a value and, for a user's module, its members with these names."""
        yield value
        if isinstance(value, ModuleType) and id(value) not in seen:
            seen.add(id(value))
            if self._is_user_code(value.__name__):
                for name in sorted(names & vars(value).keys()):
                    yield from self._reached(vars(value)[name], names, seen)

    def _imported_sources(self, module: str) -> Iterator[object]:
        """Yield the files of a user's module that is imported inside a function."""
        top = _top_package(module)
        with suppress(ImportError, ValueError, OSError):
            origin = getattr(find_spec(top), "origin", None)
            if not origin or not self._is_user_code(top):
                return
            file = Path(origin)
            if top == self._package or _INSTALLED.isdisjoint(file.parts):
                whole = file.name == "__init__.py"
                for each in sorted(file.parent.rglob("*.py")) if whole else [file]:
                    yield each.read_bytes()


class _DataDigester(Digester):
    """Hashes ``PeerData`` by its fields, whichever classes of ours hold them."""

    def _object_parts(self, value: Any) -> Iterator[object]:
        is_record = is_ours(value) and is_dataclass(value)
        return self.field_parts(value) if is_record else super()._object_parts(value)


def _instructions(code: CodeType) -> Iterator[tuple[str, Any]]:
    """Yield each instruction's name and argument, with those of nested functions."""
    for step in dis.get_instructions(code):
        if isinstance(step.argval, CodeType):
            yield from _instructions(step.argval)
        elif step.opname != "NOP":
            yield step.opname, step.argval


def _mutated_names(steps: list[tuple[str, Any]]) -> Iterator[str]:
    """Yield the variables that code changes, such as counters and caches."""
    for k, (step, name) in enumerate(steps):
        if step in ("STORE_GLOBAL", "STORE_DEREF"):
            yield name
        elif step in ("LOAD_GLOBAL", "LOAD_DEREF") and k + 2 < len(steps):
            (access, member), (use, depth) = steps[k + 1], steps[k + 2]
            calls = access in ("LOAD_ATTR", "LOAD_METHOD") and member in _MUTATORS
            if calls or use == "STORE_SUBSCR" or (use, depth) == ("COPY", 2):
                yield name
