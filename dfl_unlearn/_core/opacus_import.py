"""Lazy import of Opacus, which takes seconds to load and configures logging."""

import logging
from typing import Any

from dfl_unlearn._core.missing_dependency_errors import import_library


def load_opacus() -> Any:
    """Import Opacus without changing the root logger."""
    # Opacus calls ``basicConfig``, which does nothing if a handler exists. Otherwise
    # our messages would print twice and the user's ``basicConfig`` would have no
    # effect.
    root, in_the_way = logging.getLogger(), logging.NullHandler()
    root.addHandler(in_the_way)
    try:
        return import_library("opacus", "per-sample gradient norms and accountants")
    finally:
        root.removeHandler(in_the_way)
