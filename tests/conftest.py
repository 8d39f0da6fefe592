"""Shared fixtures: tests/ on the path for the oracles, tiny networks and data."""

import gc
import os
import sys
from collections import defaultdict
from pathlib import Path

import pytest
from hypothesis import settings

# Small products only: more threads would wait for each other.
os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
# Tests never reach a network, whatever a library would look up there.
os.environ.setdefault("HF_HUB_OFFLINE", "1")
os.environ.setdefault("TRANSFORMERS_OFFLINE", "1")

# Helpers lie beside the tests of their part, and above those of its folders.
HERE = Path(__file__).parent
PARTS = ("engine", "evaluation", "reporting", "unlearning")
sys.path[:0] = [str(HERE), *(str(HERE / part) for part in PARTS)]

settings.register_profile("untimed", deadline=None)  # tests never assert times
settings.load_profile("untimed")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """Derive the marks ``long`` and ``slow`` from the other marks."""
    covered = defaultdict(set)
    for item in items:
        if any(map(item.get_closest_marker, ("ray", "browser", "data"))):
            item.add_marker(pytest.mark.long)
        matrix = item.get_closest_marker("matrix")
        if matrix and hasattr(item, "callspec") and not item.get_closest_marker("slow"):
            seen = covered[item.path, item.originalname]
            values = parameter_values(item.callspec, matrix.kwargs.get("cover"))
            if seen and values <= seen:
                item.add_marker(pytest.mark.slow)
            seen |= values | {"ran"}


def parameter_values(callspec, names):
    """The (name, value) pairs of one case; objects count by identity."""
    return {
        (name, value if isinstance(value, str | int | float) else id(value))
        for name, value in callspec.params.items()
        if names is None or name in names
    }


def pytest_collection_finish():
    """Keep imported libraries and collected tests out of every garbage collection."""
    gc.freeze()
    gc.set_threshold(20_000)
