"""The trained replicas of the last audited run, which its other audits reuse."""

import weakref
from collections.abc import Sequence

from torch import Tensor

from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.tracing.independent_trainings import retrain_replicas_from_scratch

# At most one entry, which is dropped with its run.
_LAST: list[tuple[weakref.ref[TrainedRun], object, Tensor]] = []


def trained_replicas(run: TrainedRun, trees: Sequence[RngTree]) -> Tensor:
    """Return the models of one retraining per tree, ``(R, N, P)``, as a copy."""
    key = tuple(trees), run.data.fingerprint()  # samples can be changed in place
    for owner, known, params in _LAST:
        if owner() is run and known == key:
            return params.clone()
    _LAST.clear()
    params = retrain_replicas_from_scratch(run, trees).params
    _LAST[:] = [(weakref.ref(run, lambda _: _LAST.clear()), key, params)]
    return params.clone()
