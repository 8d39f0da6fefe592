"""Checks for the optional dependencies of the extra ``language``."""

from importlib import import_module

from dfl_unlearn._core import validate
from dfl_unlearn._core.missing_dependency_errors import install_command
from dfl_unlearn.errors import DependencyError


def check_installed(*libraries: str) -> None:
    """Check that libraries can be imported; call this before computing anything.

    Raises:
        DependencyError: If one cannot be imported; names the command that installs it.
    """
    for library in libraries:
        try:
            import_module(library)
        except ImportError as error:
            name = library.replace("_", "-")
            missing = isinstance(error, ModuleNotFoundError) and error.name == library
            found = "none" if missing else validate.strip_control_chars(str(error))
            raise DependencyError(absent(name, found)) from error


def absent(name: str, found: str = "none") -> str:
    """Return the error message, with the install command, for pip package ``name``."""
    return (
        f"{name}: must be installed for language models, got {found}; "
        + install_command("language")
    )
