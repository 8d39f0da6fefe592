"""Errors for a missing library or an operating system that lacks a feature."""

from importlib import import_module
from importlib.util import find_spec
from typing import Any

from dfl_unlearn._core import validate
from dfl_unlearn.errors import DependencyError


def install_command(extra: str) -> str:
    """Return the instruction that installs an extra, for the end of an error message.

    It uses the checkout's path, because the package is on no public index.
    """
    return f"run pip install '.[{extra}]' in a checkout of dfl_unlearn"


def import_library(module: str, purpose: str, *, requirement: str = "") -> Any:
    """Import a base dependency that a minimal installation leaves out.

    ``requirement`` is its name for pip, if that is not the top-level module's.
    """
    try:
        return import_module(module)
    except ImportError as error:
        name = requirement or module.partition(".")[0]
        raise DependencyError(
            f"{name}: must be installed for {purpose}, got "
            f"{validate.strip_control_chars(str(error))}; run pip install {name}"
        ) from error


def is_posix() -> bool:
    """Return whether the system has POSIX file locks and signals, unlike Windows."""
    return find_spec("fcntl") is not None


def require_posix(argument: str, alternative: str) -> None:
    """Reject a feature that does not work on Windows, before it writes anything."""
    if not is_posix():
        raise DependencyError(
            f"{argument}: needs POSIX file locks and signals, got a system without "
            "fcntl, such as Windows; use Linux, macOS or the Windows Subsystem for "
            f"Linux (WSL), or {alternative}"
        )
