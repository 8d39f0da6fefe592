"""Short labels for the settings in which protocols differ."""

from collections.abc import Mapping, Sequence
from typing import Any


def differing_keys(settings: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the keys whose values are not the same in all settings, in order."""
    keys = dict.fromkeys(key for one in settings for key in one)
    first = settings[0]
    return [
        key
        for key in keys
        if any(key not in one or one[key] != first.get(key) for one in settings)
    ]


def format_settings(settings: Mapping[str, Any], keys: Sequence[str]) -> str:
    """Format the selected settings as ``key=value``, with shortened keys."""
    return " ".join(
        f"{_shortest_unique_key_suffix(key, settings)}={settings[key]}"
        for key in keys
        if key in settings
    )


def _shortest_unique_key_suffix(key: str, settings: Mapping[str, Any]) -> str:
    """Return the shortest unambiguous suffix of a dotted key."""
    parts = key.split(".")
    for k in range(len(parts) - 1, 0, -1):
        end = ".".join(parts[k:])
        if not any(f".{o}".endswith(f".{end}") for o in settings if o != key):
            return end
    return key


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
