"""Transfer of objects to a worker, with the user's code and values as they are here.

Pickle refers to an imported module by its name, so a worker would lose what the script
has set in it. The code that an object reaches is therefore sent by value. The worker
puts it, and the globals that it names, into its own import of each module, so that all
objects share that module's state as they do here. It then checks the object's digest.

The bytes go only to workers of this program, and are never stored.
"""

import io
import os
import pickle
import platform
import sys
from contextlib import ExitStack, suppress
from dataclasses import MISSING, Field, dataclass, is_dataclass
from importlib import import_module
from types import ModuleType
from typing import Any

import cloudpickle

from dfl_unlearn.engine.user_code.digest import Digester
from dfl_unlearn.engine.user_code.named_values import Namespace, members_of
from dfl_unlearn.errors import ResourceError
from dfl_unlearn.registry import is_ours

_SCRIPT = ModuleType("__main__")  # a worker's own main module is another program


def packed(value: object) -> bytes:
    """Serialize an object for ``unpacked``; raises whatever pickle raises."""
    digester = Digester.for_entry(value)
    digester.digest(value)
    if not digester.named:
        return _pickled(((value,), None, {}, []), [])
    # The first pass has imported what the code imports, which may change its packages.
    whole, digester = (value, *digester.project_modules()), Digester.for_entry(value)
    expected = whole, digester.digest(whole), digester.environment
    with suppress(Exception):
        named = [
            (
                _Scope(scope),
                _location(scope) | values,
                values.keys() == members_of(scope).keys(),
            )
            for scope, values in digester.named.values()
        ]
        return _pickled((*expected, named), [scope for scope, *_ in named])
    # Something like a lock cannot be sent; the worker's own import may equal ours.
    return _pickled((*expected, []), [])


def unpacked(sent: bytes, name: str) -> Any:
    """Return the object of ``packed``, which error messages call ``name``.

    Raises:
        ResourceError: If it would not compute here as it does for the sender.
    """
    whole, digest, environment, named = pickle.loads(sent)
    os.environ.update(environment)
    for scope, values, are_all in named:
        for surplus in members_of(scope) if are_all else ():
            del scope[surplus]
        scope.update(values)
    if digest is not None and Digester.for_entry(whole[0]).digest(whole) != digest:
        raise ResourceError(
            f"{name}: must have the script's code and values in a worker, got others "
            f"on {platform.node()}; run it without jobs and Ray, or make everything "
            "that its code uses picklable (locks and open connections are not)"
        )
    return whole[0]


@dataclass(frozen=True, eq=False)
class _Scope:
    """A namespace here, which unpickles as its counterpart in the worker."""

    namespace: Namespace

    @property
    def module(self) -> ModuleType | None:
        """Its module; code from ``exec`` has none."""
        found = sys.modules.get(self.namespace.get("__name__", ""))
        return found if getattr(found, "__dict__", None) is self.namespace else None

    def __reduce__(self) -> tuple[Any, ...]:
        return (dict, ()) if self.module is None else (vars, (self.module,))


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    def __init__(self, file: io.BytesIO, scopes: list[_Scope]) -> None:
        super().__init__(file)
        self._modules = {scope.module for scope in scopes}
        self._our_fields: dict[Field[Any], type] = {}
        self.globals_ref.update({id(scope.namespace): scope for scope in scopes})

    def reducer_override(self, held: Any) -> Any:
        if held is MISSING:  # a dataclass's fields would otherwise get a copy of it
            return _missing, ()
        if isinstance(held, ModuleType) and held in self._modules:
            return _own_import, (held.__name__,)
        if isinstance(held, Field) and held in self._our_fields:
            # A digest would take a copy of an inherited field for the user's own.
            return _field_of, (self._our_fields[held], held.name)
        for base in filter(is_ours, held.__mro__ if isinstance(held, type) else ()):
            for each in vars(base).get("__dataclass_fields__", {}).values():
                self._our_fields[each] = base
        reduced = super().reducer_override(held)
        if isinstance(held, type) and reduced is not NotImplemented and reduced[2:]:
            # A copy of a nested class would lose the full name by which it counts.
            members, _ = reduced[2]
            members["__qualname__"] = held.__qualname__
            # Nor would it have the members that are identical to those of a base.
            for base in held.__bases__ if is_dataclass(held) else ():
                shared = vars(held).keys() & vars(base).keys()
                members |= {
                    k: x for k in shared if (x := vars(held)[k]) is vars(base)[k]
                }
        return reduced


def _pickled(value: object, scopes: list[_Scope]) -> bytes:
    modules = {scope.module for scope in scopes if scope.module is not None}
    registered = cloudpickle.list_registry_pickle_by_value()
    with ExitStack() as undo:
        for module in modules:
            if module.__name__ not in registered:
                cloudpickle.register_pickle_by_value(module)
                undo.callback(cloudpickle.unregister_pickle_by_value, module)
        _Pickler(buffer := io.BytesIO(), scopes).dump(value)
    return buffer.getvalue()


def _field_of(kind: type, name: str) -> Any:
    return vars(kind)["__dataclass_fields__"][name]


def _location(scope: Namespace) -> Namespace:
    return {k: scope[k] for k in ("__name__", "__package__", "__file__") if k in scope}


def _own_import(name: str) -> ModuleType:
    """Return a worker's module of this name; an empty one if it has no such file."""
    if name == "__main__":
        return _SCRIPT
    with suppress(ModuleNotFoundError):
        return import_module(name)
    return sys.modules.setdefault(name, ModuleType(name))


def _missing() -> object:
    return MISSING
