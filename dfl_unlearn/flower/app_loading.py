"""Loading of a Flower app folder: its ClientApp, ServerApp and configuration."""

import importlib
import logging
import os
import re
import sys
import tomllib
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import reduce
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

import numpy as np
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

from dfl_unlearn._core.files.config_file import read_config_file
from dfl_unlearn._core.validate import safe_repr, strip_control_chars
from dfl_unlearn.errors import (
    AppError,
    ConfigError,
    DependencyError,
    InputFileError,
    InvalidTypeError,
)
from dfl_unlearn.flower import _compat
from dfl_unlearn.flower.client_calls import seeded_global_rngs, summarize_exception
from dfl_unlearn.flower.gossip_averaging import DEFAULT_PEERS, resolve_schedule
from dfl_unlearn.rng import RngTree
from dfl_unlearn.topology.generators import topologies
from dfl_unlearn.topology.graph import TopologySchedule

_LOG = logging.getLogger(__name__)
# What ``flwr run`` leaves of the federations: their lines, commented out.
_MIGRATED = re.compile(r"^# +\[tool\.flwr\.federations.*\n(?:#.*\n|[ \t]*\n)*", re.M)
_MOST_LINES = 500

Value = bool | int | float | str
Given = str | os.PathLike[str] | tuple[ClientApp, ServerApp]


@dataclass(frozen=True, kw_only=True)
class FlowerApp:
    """A Flower app with the configuration of one run.

    Attributes:
        name: The project name.
        client: The ClientApp that every peer runs.
        server: The ServerApp that directs training.
        config: ``context.run_config``; keys of nested tables are joined by dots.
        nodes: Size of the default federation, if the folder specifies it.
    """

    name: str
    client: ClientApp
    server: ServerApp
    config: Mapping[str, Value]
    nodes: int | None = None

    @property
    def rounds(self) -> int | None:
        """The number of rounds, if the configuration has it under a usual name."""
        for key, value in self.config.items():
            if re.fullmatch(r"(num[-_])?(server[-_])?rounds", key):
                return value if isinstance(value, int) and value > 0 else None
        return None

    def schedule(
        self, topology: Any, peers: int | None, *, seed: int = 0
    ) -> TopologySchedule:
        """Return the topology schedule; the default size is ``nodes``, else 8."""
        if (
            peers is None
            and isinstance(topology, str)
            and topology in topologies.names()
        ):
            peers = self.nodes or DEFAULT_PEERS
        return resolve_schedule(topology, peers, seed=seed)


def load_app(
    given: Given, config: Mapping[str, Any], keywords: Mapping[str, Any]
) -> FlowerApp:
    """Return an app from a (ClientApp, ServerApp) pair or by importing a folder.

    Importing runs the folder's code. ``config`` and ``keywords`` override the run
    configuration; in ``keywords`` underscores may stand for hyphens.

    Raises:
        InvalidTypeError: If ``given`` is neither.
        InputFileError: If the folder is not a Flower app.
    """
    match given:
        case (ClientApp() as client, ServerApp() as server):
            named = _flatten_config({**config, **_hyphenate_keys(keywords, config)})
            return FlowerApp(
                name="flower-app", client=client, server=server, config=named
            )
    if not isinstance(given, str | os.PathLike):
        raise InvalidTypeError(
            "app: must be a folder or a pair (ClientApp, ServerApp), got "
            f"{safe_repr(given)}; give what 'flwr run' takes"
        )
    file = Path(given) / "pyproject.toml"
    if not os.path.isfile(file):
        raise InputFileError(
            "app: must be a folder with a pyproject.toml, got "
            f"{safe_repr(str(given))}; give what 'flwr run' takes"
        )
    project = read_config_file(file)
    flower = _nested_table(project, "tool", "flwr")
    client_at, server_at = (
        _component_reference(file, flower, k) for k in ("client", "server")
    )
    defaults = _flatten_config(_nested_table(flower, "app", "config"))
    changes = _flatten_config({**config, **_hyphenate_keys(keywords, defaults)})
    _check_overrides(changes, defaults)
    folder = file.parent.resolve()
    return FlowerApp(
        name=str(_nested_table(project, "project").get("name", folder.name)),
        client=_import_component(folder, client_at, ClientApp),
        server=_import_component(folder, server_at, ServerApp),
        config=defaults | changes,
        nodes=_federation_size(file, flower),
    )


def _federation_size(file: Path, flower: Mapping[str, Any]) -> int | None:
    """Return ``num-supernodes`` of the default federation, even after its migration."""
    federations = _nested_table(flower, "federations") or _migrated_federations(file)
    options = _nested_table(federations, str(federations.get("default")), "options")
    return options.get("num-supernodes")


def _migrated_federations(file: Path) -> Mapping[str, Any]:
    """Return the federations that ``flwr run`` has turned into comments."""
    text = file.read_text(encoding="utf-8-sig", errors="replace") + "\n"
    if "MIGRATION NOTICE" not in text:
        return {}
    lines = [line[2:] for line in "".join(_MIGRATED.findall(text)).splitlines()]
    # The user may have added comments below them, which are not TOML.
    for end in range(min(len(lines), _MOST_LINES), 0, -1):
        with suppress(ValueError, RecursionError):
            found = tomllib.loads("\n".join(lines[:end]))
            federations = _nested_table(found, "tool", "flwr", "federations")
            if "num-supernodes" in "".join(lines[end:]):
                _LOG.warning(
                    "%s: cannot read all of the federations that Flower has commented "
                    "out; give the number of peers",
                    strip_control_chars(str(file)),
                )
            return federations
    return {}


def _nested_table(tables: Mapping[str, Any], *path: str) -> Mapping[str, Any]:
    for name in path:
        inner = tables.get(name)
        tables = inner if isinstance(inner, dict) else {}
    return tables


def _component_reference(file: Path, flower: Mapping[str, Any], side: str) -> str:
    found = _nested_table(flower, "app", "components").get(f"{side}app")
    if not isinstance(found, str) or not re.fullmatch(r"\w[\w.-]*:[\w.]+", found):
        raise InputFileError(
            f"{strip_control_chars(str(file))}: [tool.flwr.app.components] must "
            f"have {side}app = "
            f'"module:name", got {"none" if found is None else safe_repr(found)}; '
            "give the "
            "folder of a Flower app"
        )
    return found


def _hyphenate_keys(
    keywords: Mapping[str, Any], known: Mapping[str, Any]
) -> dict[str, Any]:
    return {k if k in known else k.replace("_", "-"): v for k, v in keywords.items()}


def _flatten_config(table: Mapping[str, Any], prefix: str = "") -> dict[str, Value]:
    flat: dict[str, Value] = {}
    for key, given in table.items():
        value = given.item() if isinstance(given, np.generic) else given
        if isinstance(value, dict):
            flat |= _flatten_config(value, f"{prefix}{key}.")
        elif isinstance(value, Value):
            flat[f"{prefix}{key}"] = value
        else:
            raise ConfigError(
                f"{strip_control_chars(f'{prefix}{key}')}: must be a number, a string, "
                f"true or false, got {safe_repr(value)}; Flower's run configuration "
                "supports nothing else"
            )
    return flat


def _check_overrides(
    changes: Mapping[str, Value], defaults: Mapping[str, Value]
) -> None:
    for key, value in changes.items():
        if key not in defaults:
            raise ConfigError(
                f"{strip_control_chars(key)}: must be a key of [tool.flwr.app.config], "
                "got none of that name; the app has "
                f"{strip_control_chars(', '.join(defaults)) or 'no keys'}"
            )
        if isinstance(value, str) and not isinstance(defaults[key], str):
            raise ConfigError(
                f"{strip_control_chars(key)}: must be a value like the app's default "
                f"{str(defaults[key]).lower()}, got the string {safe_repr(value)}"
            )


def _import_component[Component: (ClientApp, ServerApp)](
    folder: Path, reference: str, kind: type[Component]
) -> Component:
    module, _, name = reference.partition(":")
    importlib.invalidate_caches()
    _check_module_clash(folder, module.partition(".")[0])
    if str(folder) not in sys.path:  # left in place for the app's later imports
        sys.path.insert(0, str(folder))
    try:
        # A module is imported only once, so its RNG must not depend on a run's seed.
        with (
            _compat.silence_flower_log(),
            seeded_global_rngs(RngTree(0), "import", who=module, round=0),
        ):
            found = reduce(getattr, name.split("."), importlib.import_module(module))
    except (Exception, SystemExit) as error:
        words = f"app: {reference} must be importable, got {summarize_exception(error)}"
        if isinstance(error, ImportError):
            remedy = "install the dependencies that its pyproject.toml lists"
            raise DependencyError(f"{words}; {remedy}") from error
        raise AppError(f"{words}; fix the app") from error
    if not isinstance(found, kind):
        raise InvalidTypeError(
            f"app: {reference} must be a {kind.__name__}, got a "
            f"{type(found).__name__}; correct [tool.flwr.app.components]"
        )
    return found


def _check_module_clash(folder: Path, top: str) -> None:
    """Reject an app whose package name belongs to another imported module."""
    if top not in sys.modules or PathFinder.find_spec(top, [str(folder)]) is None:
        return
    held = vars(sys.modules[top])
    place = next(iter(held.get("__path__", ())), held.get("__file__"))
    if place is None or Path(place).parent.resolve() != folder:
        raise AppError(
            f"app: must have a unique package name, got {safe_repr(top)}, which is "
            f"already imported from {strip_control_chars(place or 'Python itself')}; "
            "rename it, or run each app in a separate process"
        )
