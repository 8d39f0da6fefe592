"""Import paths of released versions, kept working after their modules have moved.

The table is ``_core/moved.txt``. An old module path imports the very module that the
new path does, so classes and registries exist once. An old package is a proxy without
a search path: it forwards attributes, and cannot load a file a second time.
"""

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any


def _read_moved_paths() -> dict[str, str]:
    lines = (Path(__file__).parent / "_core" / "moved.txt").read_text("utf-8")
    rows = (line.split() for line in lines.splitlines() if line[:1] not in "#")
    return {f"dfl_unlearn.{old}": f"dfl_unlearn.{new}" for old, new in rows}


MOVED = _read_moved_paths()
"""Old path -> new path. The keys are ``module``, ``package.*`` and ``module:name``."""


def _new_path(old: str) -> str | None:
    """Return the new path of a module or package; None if it has not moved."""
    if listed := MOVED.get(old) or MOVED.get(f"{old}.*"):
        return listed
    parent, _, name = old.rpartition(".")
    package = MOVED.get(f"{parent}.*")
    return f"{package}.{name}" if package and find_spec(f"{package}.{name}") else None


def forward_moved_names(module: str) -> None:
    """Let a module provide the names that the table lists as moved out of it.

    They are imported on first use, since their new module may import this one.
    """
    package = MOVED.get(f"{module}.*")

    def import_moved_name(name: str) -> Any:
        if package and f"{module}.{name}" in MOVED:
            return import_module(f"{module}.{name}")
        home = MOVED.get(f"{module}:{name}") or MOVED.get(f"{module}:*") or package
        if home is None or (name.startswith("__") and name != "__all__"):
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        target = import_module(home)
        if name == "__all__" and not hasattr(target, name):
            return [key for key in vars(target) if not key.startswith("_")]
        return getattr(target, name)

    vars(sys.modules[module])["__getattr__"] = import_moved_name


class _MovedModuleFinder(MetaPathFinder, Loader):
    """Import hook that resolves old paths."""

    def find_spec(
        self,
        fullname: str,
        path: Sequence[str] | None,
        target: ModuleType | None = None,
    ) -> ModuleSpec | None:
        """Return a spec for an old path, None for any other."""
        new = _new_path(fullname) if fullname.startswith("dfl_unlearn.") else None
        if new is None:
            return None
        is_package = f"{fullname}.*" in MOVED
        return ModuleSpec(fullname, self, loader_state=new, is_package=is_package)

    def exec_module(self, module: ModuleType) -> None:
        """Turn the empty module into a proxy package, or replace it by the new one."""
        spec = module.__spec__
        assert spec is not None
        new = import_module(spec.loader_state)
        if spec.submodule_search_locations is None:
            sys.modules[spec.name] = new
        else:
            forward_moved_names(spec.name)


def keep_old_paths() -> None:
    """Install the import hook, once."""
    if not any(isinstance(finder, _MovedModuleFinder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _MovedModuleFinder())
