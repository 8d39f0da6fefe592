"""Nested settings by their dotted keys."""

from collections.abc import Mapping
from typing import Any


def entry_at(table: Any, field: str) -> Any:
    """Return the entry of nested tables and lists at a dotted field, or None."""
    for key in field.strip().split("."):
        if isinstance(table, list) and key.isdecimal() and int(key) < len(table):
            table = table[int(key)]
        else:
            table = table.get(key) if isinstance(table, dict) else None
    return table


def flatten_settings(table: Mapping[str, Any], path: str = "") -> dict[str, Any]:
    """Flatten nested settings to dotted keys, as used in files and commands."""
    found: dict[str, Any] = {}
    for key, value in table.items():
        inner = isinstance(value, Mapping)
        found |= (
            flatten_settings(value, f"{path}{key}.")
            if inner
            else {f"{path}{key}": value}
        )
    return found
