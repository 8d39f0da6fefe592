"""Decentralized execution of Flower apps and strategies.

Names are loaded on first use, because Flower takes a second to import.
"""

import os
from importlib import import_module
from typing import Any

# Both libraries read these on import, and otherwise send telemetry.
os.environ.setdefault("FLWR_TELEMETRY_ENABLED", "0")
os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")

_HOMES = {
    "AppNetwork": "run_app_on_peers",
    "AppSteps": "client_as_local_update",
    "Gossip": "gossip_strategy",
    "kept": "data_conversion",
    "peer_data": "data_conversion",
    "run_app": "run_app_on_peers",
    "serve": "server_based_training",
}


def __getattr__(name: str) -> Any:
    """Import a public name from its module on first use."""
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    import_module(f"{__name__}._compat")  # explains a missing or incompatible Flower
    value = getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    """List the public names before they are loaded."""
    return sorted(set(globals()) | set(_HOMES))
