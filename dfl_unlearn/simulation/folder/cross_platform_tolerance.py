"""Comparison of recomputed values with stored ones, on the same or another platform.

A platform is a processor type with its numerical libraries. Platforms round
differently, so a replay is bitwise identical only on the platform that computed the
original. Runs and attempts list the platforms that contributed to them. If this one is
the only one, a replay must have the same bits; otherwise it must agree to within
``TOLERANCE``.
"""

import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.kernels.compiler import compiler_version
from dfl_unlearn.engine.platform_fingerprint import processor_and_libraries
from dfl_unlearn.engine.rounds.evaluation_and_run_digest import History
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.rng import RngTree

_log = logging.getLogger(__name__)

PLATFORMS = "platforms"
"""Key of the list of platforms, in a run's ``info`` and in ``attempt.json``."""
UNKNOWN = "unknown"
TOLERANCE = 1e-4
"""Largest accepted distance from a stored value, relative to its L2 norm."""
_BUCKETS = 64
_reported: set[Path | None] = set()


def this_platform(info: Mapping[str, Any]) -> str:
    """Return the id of this platform, as far as it affects the run with this info."""
    used, found = info.get("arithmetic", {}), repr(processor_and_libraries())
    if used.get("device", "cpu") != "cpu":
        return UNKNOWN
    if "compiler" in used:
        with suppress(DflUnlearnError, OSError):
            found += compiler_version()
    return sha256(found.encode()).hexdigest()[:16]


def feature_platforms(data: PeerData) -> list[str]:
    """Return the platforms, other than this one, that computed the data's features."""
    return [UNKNOWN] if data.transform is not None and data.transform.foreign else []


def stored_platforms(known: Mapping[str, Any]) -> list[str]:
    """Return the platforms that a stored ``info`` or attempt lists."""
    found = known.get(PLATFORMS, [UNKNOWN])
    validate.of_type(list, platforms=found)
    return [str(name) for name in found]


def with_this_platform(
    info: Mapping[str, Any], others: Iterable[str] = ()
) -> dict[str, Any]:
    """Return a stored ``info`` that also lists this platform and ``others``."""
    listed = {*stored_platforms(info), *others, this_platform(info)}
    return {**info, PLATFORMS: sorted(listed)}


def replays_bitwise(platforms: Iterable[str], info: Mapping[str, Any]) -> bool:
    """Return whether no other platform than this one is among ``platforms``."""
    return all(name != UNKNOWN and name == this_platform(info) for name in platforms)


def relative_distance(found: Tensor, stored: Tensor) -> float:
    """Return the L2 distance over the norm of ``stored``; inf if not comparable."""
    if found.shape != stored.shape:
        return np.inf
    found, stored = found.detach().cpu().double(), stored.detach().cpu().double()
    if torch.equal(found, stored):
        return 0.0
    return float(((found - stored).norm() / stored.norm()).nan_to_num(np.inf, np.inf))


def loss_distance(found: History | None, stored: History | None) -> float | None:
    """Return the relative distance of the losses in the rounds that both evaluated.

    None if there is no such loss.
    """
    if found is None or stored is None:
        return None
    _, here, there = np.intersect1d(found.rounds, stored.rounds, return_indices=True)
    if not np.isfinite(stored.loss[there]).any():
        return None
    present = stored.loss[there, : found.loss.shape[1]]  # more peers may join later
    pair = torch.from_numpy(found.loss[here]), torch.from_numpy(present)
    return relative_distance(*(loss.nan_to_num(0.0, 0.0, 0.0) for loss in pair))


def sketch(values: Tensor) -> Tensor:
    """Return 64 signed sums of a tensor's elements, which roughly preserve distances.

    This is a count sketch with fixed signs, in which element i goes to sum i mod 64.
    """
    signs = RngTree("sketch").numpy("init")
    sums = np.zeros(_BUCKETS)
    for part in values.detach().cpu().reshape(-1).split(_BUCKETS * 2**14):
        signed = part.double().numpy() * np.where(signs.random(len(part)) < 0.5, -1, 1)
        sums += np.bincount(np.arange(len(part)) % _BUCKETS, signed, _BUCKETS)
    return torch.from_numpy(sums)


def report_tolerance(root: Path | None) -> None:
    """Warn, once per run folder, that different bits were accepted."""
    key = None if root is None else root.resolve()
    if key not in _reported:
        _reported.add(key)
        _log.warning(
            "%s was computed with another or an unrecorded processor or library "
            "version, so recomputed values are compared with stored ones to within "
            "%g of their norm instead of bitwise",
            root or "the run",
            TOLERANCE,
        )
