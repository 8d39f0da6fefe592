"""The options with which earlier releases read datasets and partitions."""

from collections.abc import Mapping
from typing import Any

TABLES = ("table", "builtin-table")
STRATIFIED = {"split": "stratified"}
"""The default split of tables and array files up to 0.10.0."""
_CHANGED_DEFAULTS: Mapping[int, Mapping[str, Mapping[str, Any]]] = {
    7: {"table": {"header": "widest"}, "builtin-table": {"header": "widest"}},
    3: {"table": {"legacy_cells": True}},
    2: {"table": {"statistics": "none", "legacy": True}},
    1: {
        "arrays": {"map_labels": False},
        "breast-cancer": {"statistics": "train"},
        "breast-cancer-unit": {"statistics": "all"},
        "image-parquet": {"map_labels": False},
    },
}
"""The defaults of built-in datasets, under the last release that had them."""


def dataset_defaults(name: str, release: int) -> dict[str, Any]:
    """Return a release's defaults for a built-in dataset, where they differ."""
    defaults: dict[str, Any] = {}
    for last, changes in _CHANGED_DEFAULTS.items():
        if release <= last:
            defaults |= changes.get(name, {})
    return defaults


def omits_split(name: object, options: Mapping[str, Any]) -> bool:
    """Return whether a table or an array file was read with the default split."""
    is_ours = name in (*TABLES, "arrays") and "file" in options  # hardly a user's own
    return is_ours and options.get("split") in (None, "none")  # as TOML writes it


def table_options(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Replace a table's options ``legacy`` and ``legacy_cells`` by their rules."""
    options = dict(stored)
    guesses, unchecked = options.pop("legacy", 0), options.pop("legacy_cells", 0)
    if guesses:
        options["_rules"] = ["guessed-types", "unchecked-cells"]
    elif unchecked:
        options["_rules"] = ["unchecked-cells"]
    return options


def list_options(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Replace the option ``legacy`` of the partition ``lists`` by its rule."""
    options = dict(stored)
    if options.pop("legacy", False):
        options["_rules"] = ["sorted-lists"]
    return options
