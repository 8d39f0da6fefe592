"""What a run keeps in memory of an applied request, so that it can be repeated.

It holds no model from before the request, and is never written to a run folder.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch

from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.simulation.trained_run import TrainedRun


@dataclass(frozen=True, kw_only=True, eq=False)
class RepeatableRequest:
    """The fields of an outcome that determine its models.

    ``origin`` is the run before its first request, as ``without_models`` returns it.
    Later requests have None.
    """

    request: ResolvedRequest
    protocol: Any
    chosen: Mapping[str, Any]
    statistics: Mapping[str, Any] | None
    branch: str
    origin: TrainedRun | None


def without_models(run: TrainedRun) -> TrainedRun:
    """Return a run's settings and samples; its checkpoints keep only their rounds."""
    nothing, record = torch.empty(run.state.n, 0), run.record
    if record is not None:
        record = replace(
            record,
            initial=None,
            checkpoints=dict.fromkeys(record.checkpoints, nothing),
            gradient_norms=None,
            training_residual={},
        )
    state = PeerState(params=nothing, round=run.state.round)
    return replace(
        run, state=state, record=record, history=None, personal={}, folder=None
    )
