"""``--import``: run a Python file that registers a user's own components."""

import importlib
import sys
import traceback
from importlib.util import find_spec
from pathlib import Path

from dfl_unlearn._core.validate import safe_repr
from dfl_unlearn.errors import InputFileError


def import_file(file: str) -> None:
    """Import a file under its own name, so that worker processes can import it too.

    Raises:
        InputFileError: If it is no Python file, has another module's name, or fails.
    """
    path = Path(file).expanduser().resolve()
    if not path.is_file() or path.suffix != ".py" or "." in path.stem:
        raise InputFileError(
            f"--import: must be an existing file NAME.py, got {safe_repr(file)}; check "
            "its path, and use no other dot in its name"
        )
    if str(path.parent) not in sys.path:
        sys.path.append(str(path.parent))
    importlib.invalidate_caches()
    found = None if path.stem == "__main__" else find_spec(path.stem)
    if found is None or Path(found.origin or "").resolve() != path:
        raise InputFileError(
            f"--import: must not have the name of another module, got {safe_repr(file)}"
            "; rename the file"
        )
    # A cached file cannot tell an edit within the same second that keeps the size.
    before, sys.dont_write_bytecode = sys.dont_write_bytecode, True
    try:
        importlib.import_module(path.stem)
    except Exception as error:
        frames = traceback.extract_tb(error.__traceback__)
        lines = [f" in line {f.lineno}" for f in frames if f.filename == found.origin]
        raise InputFileError(
            f"--import: {safe_repr(file)} must run without errors, got "
            f"{type(error).__name__}{''.join(lines[-1:])}: {error}; --debug shows the "
            "traceback"
        ) from error
    finally:
        sys.dont_write_bytecode = before
