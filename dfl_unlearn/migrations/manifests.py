"""Upgrade of a run's ``manifest.json``."""

from typing import Any

from dfl_unlearn.migrations.release import RELEASE


def upgraded_manifest(stored: dict[str, Any]) -> dict[str, Any]:
    """Return a manifest of any release in the present format."""
    if stored.get("format") not in range(1, RELEASE):
        return stored
    return {**stored, "training": _training(stored["training"])}


def _training(stored: dict[str, Any]) -> dict[str, Any]:
    """State the settings of training that were omitted."""
    return {"faults": {}, "clock": {}} | stored
