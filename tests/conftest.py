"""Shared fixtures: tests/ on the path for the oracles, tiny networks and data."""

import os
import sys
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
    """Whatever starts Ray or a browser, or reads data files, is long."""
    for item in items:
        if any(map(item.get_closest_marker, ("ray", "browser", "data"))):
            item.add_marker(pytest.mark.long)
