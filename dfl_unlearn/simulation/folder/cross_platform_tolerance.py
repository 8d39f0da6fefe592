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
from dataclasses import replace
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
from dfl_unlearn.simulation.run_facts import RunFacts

_log = logging.getLogger(__name__)

PLATFORMS = "platforms"
"""Key of the list of platforms, in a run's ``info`` and in ``attempt.json``."""
UNKNOWN = "unknown"
TOLERANCE = 1e-4
"""Largest accepted distance from a stored value, relative to its L2 norm."""
_BUCKETS = 64
_reported: set[Path | None] = set()


def this_platform(facts: RunFacts) -> str:
    """Return the id of this platform, as far as it affects a run with these facts."""
    used, found = facts.arithmetic, repr(processor_and_libraries())
    if used.device not in (None, "cpu"):
        return UNKNOWN
    if used.compiler is not None:
        with suppress(DflUnlearnError, OSError):
            found += compiler_version()
    return sha256(found.encode()).hexdigest()[:16]


def feature_platforms(data: PeerData) -> tuple[str, ...]:
    """Return the platforms, other than this one, that computed the data's features."""
    return (UNKNOWN,) if data.transform is not None and data.transform.foreign else ()


def stored_platforms(known: Mapping[str, Any]) -> list[str]:
    """Return the platforms that a stored ``info`` or attempt lists."""
    found = known.get(PLATFORMS, [UNKNOWN])
    validate.of_type(list, platforms=found)
    return [str(name) for name in found]


def with_this_platform(facts: RunFacts, others: Iterable[str] = ()) -> RunFacts:
    """Return facts that also list this platform and ``others``."""
    listed = {*(facts.platforms or ()), *others, this_platform(facts)}
    return replace(facts, platforms=tuple(sorted(listed)))


def replays_bitwise(facts: RunFacts, platforms: Iterable[str] | None = None) -> bool:
    """Return whether only this platform is among the run's, or among ``platforms``."""
    names = facts.platforms or () if platforms is None else platforms
    return all(name != UNKNOWN and name == this_platform(facts) for name in names)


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
