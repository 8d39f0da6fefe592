"""Fields of settings as stored files have them, so that later versions may add some.

Configurations, protocols and requests are written down with all fields that they had in
the first release, see ``fields.json``. One that came since then is written only where
it differs from its default. So whoever does not use it gets the files, names of cases,
keys of noise and comparisons of an earlier version. Two rules follow:

- A default of a field that came later stays what it is. Another behaviour needs another
  value, or another field.
- Where that default does something else than the first release did, the field is always
  written, and a stored file that lacks it means what it meant: see ``MEANT``. A
  protocol leaves such a field out at that earlier value instead, so that its stored
  form, which identifies attempts and seeds their noise, stays the same.
"""

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import MISSING, fields, is_dataclass
from functools import cache
from pathlib import Path
from typing import Any

from dfl_unlearn._base.strict import declared_settings
from dfl_unlearn.registry import Registry

MEANT: Mapping[str, Mapping[str, Any]] = {
    "GraphForm": {"order": "name"},
    "datasets breast-cancer": {"statistics": "train"},
    "datasets breast-cancer-unit": {"statistics": "all"},
    "FineTune": {"learning_rate": "last"},
}
"""Later fields whose default is not what version 0.1.0 did -> what it did."""


def stored_fields(value: Any) -> dict[str, Any]:
    """Return a dataclass's fields by name, as they are stored; values as they are."""
    cls = type(value)
    ours = cls.__module__.startswith("dfl_unlearn.")
    first = _first_release().get(cls.__name__) if ours else None
    meant = MEANT.get(cls.__name__, {})
    return {
        f.name: getattr(value, f.name)
        for f in fields(value)
        if first is None
        or f.name in first
        or not _equal(getattr(value, f.name), meant.get(f.name, _default(f)))
    }


def omitted_fields(cls: Any, table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of the fields in ``MEANT`` that a stored dataclass leaves out.

    A table without all fields of the first release was written by a user, for example
    as an override of a stored experiment. It gets none, and so the present defaults.
    """
    if cls.__name__ not in MEANT or not cls.__module__.startswith("dfl_unlearn."):
        return {}
    stored = _first_release()[cls.__name__] & {f.name for f in fields(cls)}
    return dict(MEANT[cls.__name__]) if stored <= table.keys() else {}


def to_tables(
    value: Any,
    registries: Iterable[Registry[Any]] = (),
    *,
    entries: Callable[[Any], Mapping[str, Any]] = stored_fields,
    scalar: Callable[[Any], Any] = lambda value: value,
) -> Any:
    """Return settings as plain tables, which ``read_strict`` takes again.

    - returns: Dictionaries with texts as keys, lists, and scalars; sets are sorted.
    """

    def plain(value: Any) -> Any:
        if value is None or type(value) in (str, int, float, bool):
            return scalar(value)
        if is_dataclass(value) and not isinstance(value, type):
            names = (registry.find(value) for registry in known)
            name = next(filter(None, names), None)
            value = ({} if name is None else {"use": name}) | dict(entries(value))
        if isinstance(value, Mapping):
            return {str(key): plain(entry) for key, entry in value.items()}
        if isinstance(value, set | frozenset):
            return sorted(map(plain, value))
        if isinstance(value, tuple | list):
            return list(map(plain, value))
        return scalar(value)

    known = tuple(registries)
    return plain(value)


def stored_options(kind: str, entry: Any, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of a registered function, as they are stored."""
    first, settings = _first_release().get(kind), declared_settings(entry)
    return {
        name: value
        for name, value in given.items()
        if first is None
        or name in first
        or name in MEANT.get(kind, {})
        or name not in settings
        or not _equal(value, settings[name].default)
    }


def unnamed(kind: str, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return stored arguments without later ones that say what version 0.1.0 did."""
    first, meant = _first_release().get(kind, frozenset()), MEANT.get(kind, {})
    return {
        name: value
        for name, value in given.items()
        if name in first or name not in meant or value != meant[name]
    }


def _default(field: Any) -> Any:
    made = field.default_factory
    return field.default if made is MISSING else made()


def _equal(one: Any, other: Any) -> bool:
    return type(one) is type(other) and bool(one == other)


@cache
def _first_release() -> Mapping[str, frozenset[str]]:
    """Return the fields of version 0.1.0 by class, or by registry and name."""
    text = Path(__file__).with_name("fields.json").read_text("utf-8")
    return {name: frozenset(known.split()) for name, known in json.loads(text).items()}
