"""The user's own modules, which a cluster's nodes receive through ``runtime_env``."""

import ast
import json
import os
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

_JOB = "RAY_JOB_CONFIG_JSON_ENV_VAR"  # set inside a Ray job
_INSTALLED = {"site-packages", "dist-packages"}
_NEVER = {"dfl_unlearn", "ray", "sitecustomize", "usercustomize"}


def user_runtime_env() -> dict[str, Any]:
    """Return the ``runtime_env`` with the user's modules, unless a job lists some."""
    job = json.loads(os.environ.get(_JOB, "{}")).get("runtime_env") or {}
    paths = [] if job.get("py_modules") else user_module_paths()
    return {"py_modules": list(map(str, paths))} if paths else {}


def user_module_paths() -> list[Path]:
    """Return the files and package folders of all imports that are not installed.

    Imports inside functions count even if they have not run yet. Packages with compiled
    extensions are left out, since they must be built for each node.
    """
    loaded = list(sys.modules)
    left = {name for name in loaded if "." not in name}
    left |= set(_imports(getattr(sys.modules["__main__"], "__file__", None)))
    seen, found = set(), []
    while left:
        seen.add(name := left.pop())
        if (path := _user_path(name)) is not None:
            found.append(path)
            for file in path.rglob("*.py") if path.is_dir() else [path]:
                left |= set(_imports(file)) - seen
    return sorted(found)


def _user_path(name: str) -> Path | None:
    if name.startswith("__") or name in _NEVER or name in sys.stdlib_module_names:
        return None
    try:
        spec = find_spec(name)
    except ImportError, ValueError:
        return None
    if spec is None:
        return None
    folders = list(spec.submodule_search_locations or ())
    path = Path(folders[0] if folders else spec.origin or "").absolute()
    standard = path.is_relative_to(sysconfig.get_path("stdlib"))
    if standard or not _INSTALLED.isdisjoint(path.parts) or path.stem != name:
        return None
    if path.is_dir():
        return path if any(path.rglob("*.py")) and not any(path.rglob("*.so")) else None
    return path if path.suffix == ".py" else None


def _imports(file: str | Path | None) -> Iterator[str]:
    """Yield the top-level names that a source file imports anywhere."""
    with suppress(OSError, SyntaxError, ValueError):
        for node in ast.walk(ast.parse(Path(file or "").read_bytes())):
            if isinstance(node, ast.Import):
                yield from (alias.name.partition(".")[0] for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                yield node.module.partition(".")[0]
