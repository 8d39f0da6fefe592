"""The meaning of stored settings, whose omitted entries stand for their defaults.

``defaults.json`` holds the defaults of 0.8.0, so a default can change and an option can
be deleted without any entry here. Add to ``_OMITTED`` only a new option whose default
is not what the earlier releases did.
"""

import json
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

from dfl_unlearn._core.settings_serialization import declared_defaults
from dfl_unlearn._core.unlearners import methods, unlearners
from dfl_unlearn.registry import Registry

Owners = Mapping[str, Registry[Any] | type]
"""By a table's key, the registry that resolves its ``use``, or else its class."""
PROTOCOLS: Owners = {"unlearning": unlearners, "method": methods, "base": methods}

_OMITTED: Mapping[str, Mapping[str, Any]] = {
    "protocols fine-tune": {"learning_rate": "last"},
}
"""What an omitted entry stands for, where that is not the default of 0.8.0."""
_OMITTED_BY_FIRST_RELEASE: Mapping[str, Mapping[str, Any]] = {
    "protocols newton-fisher": {"solver": "newton"},
    "protocols rr-du": {"relearning": "plain"},
}


def restated(value: Any, key: str, owners: Owners, *, is_first: bool) -> Any:
    """Return a stored value so that it has its meaning under the present defaults.

    Omitted entries whose default has changed are added. Options that no longer exist
    are dropped if they were at their default. ``key`` is the value's key in an
    experiment, and ``is_first`` says whether the first release wrote it.
    """

    def restate(value: Any, key: str, now: Any, then: Any) -> Any:
        if isinstance(value, list):
            return [restate(item, key, None, None) for item in value]
        if not isinstance(value, dict):
            return value
        now = inherited(value, now) or present_defaults(value, key, owners)
        kind = kind_of(value, key, owners)
        then = inherited(value, then) or stored_defaults().get(kind, {})
        if not (kind or now):  # a table of no known class keeps all its entries
            then = {}
        omitted = {**then, **_OMITTED.get(kind, {})}
        if is_first:
            omitted |= _OMITTED_BY_FIRST_RELEASE.get(kind, {})
        changed = {k: x for k, x in omitted.items() if k in now and now[k] != x}
        deleted = [(k, x) for k, x in then.items() if k not in (*now, "use")]
        deleted += [(k, "none") for k, x in deleted if x is None]  # as TOML writes it
        return {
            name: restate(item, name, now.get(name), then.get(name))
            for name, item in (changed | value).items()
            if (name, item) not in deleted
        }

    return restate(value, key, None, None)


def inherited(table: Mapping[str, Any], default: Any) -> dict[str, Any]:
    """Return the default of a table's field, unless the table names another entry."""
    is_alike = isinstance(default, dict) and table.get("use") in (
        None,
        default.get("use"),
    )
    return default if is_alike else {}


def kind_of(table: Mapping[str, Any], key: str, owners: Owners) -> str:
    """Return a table's key in ``defaults.json``; "" if it is not one of ours."""
    owner, name = owners.get(key), table.get("use")
    if not isinstance(owner, Registry):
        return key if owner else ""
    is_ours = isinstance(name, str) and owner.is_built_in(name)
    return f"{owner.kind.split()[0]} {name}" if is_ours else ""


def present_defaults(
    table: Mapping[str, Any], key: str, owners: Owners
) -> dict[str, Any]:
    """Return the defaults that the entry or class of a table has now."""
    if not kind_of(table, key, owners):
        return {}
    owner = owners[key]
    entry = owner.get(table["use"]) if isinstance(owner, Registry) else owner
    nested = (owners[name] for name in ("trainer", "method") if name in owners)
    return declared_defaults(entry, *nested)


@cache
def stored_defaults() -> Mapping[str, dict[str, Any]]:
    """Return the defaults of 0.8.0, and how each method's preset differed from them."""
    text = Path(__file__).with_name("defaults.json").read_text("utf-8")
    return dict(json.loads(text))
