"""Requests whose owner is gone: who announces them, and whom their guarantee covers.

All of this follows from the faults and the owners, and from no sample.
"""

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from dfl_unlearn._core.roster import Position
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.failures.plan import FaultPlan, ScheduledChurn
from dfl_unlearn.engine.state import PeerState

if TYPE_CHECKING:
    from dfl_unlearn.simulation.trained_run import TrainedRun


def announcer(run: "TrainedRun", request: ResolvedRequest) -> int:
    """Return the requester if it is up within ``patience``, else a peer that is up."""
    draws, requester = run.faults(), request.requester
    if draws is None:
        return requester
    substitute = None
    for waited in range(run.config.faults.patience + 1):
        now = draws.at(run.network_round + waited)
        if now.up[requester]:
            return requester
        if substitute is None and now.up.any():
            substitute = int(now.up.argmax())
        if substitute is not None and now.left[requester]:
            break
    return requester if substitute is None else substitute


def departed_owners(run: "TrainedRun", request: ResolvedRequest) -> list[int]:
    """Return the owners that have left permanently."""
    return sorted(set(departed_peers(run)).intersection(request.peers))


def retain_set(run: "TrainedRun", request: ResolvedRequest) -> PeerData:
    """Return the data without the forget set and a departed owner's other samples."""
    data = run.data.without(request)
    if gone := departed_owners(run, request):
        return replace(data, dropped=np.isin(data.owner, gone) | ~data.keep)
    return data


def lacks_owner(run: "TrainedRun", request: ResolvedRequest) -> bool:
    """Return whether a protocol must do without an owner and its samples."""
    is_substituted = announcer(run, request) != request.requester
    return is_substituted or bool(departed_owners(run, request))


def uncovered_peers(run: "TrainedRun", request: ResolvedRequest) -> tuple[int, ...]:
    """Return the departed peers that no longer count as part of the network.

    A request for a departed owner's samples concerns the remaining peers alone, and so
    do all later requests.
    """
    if departed_owners(run, request):
        return departed_peers(run)
    return run.departed


def absent_from_start(plan: FaultPlan, peers: tuple[int, ...]) -> FaultPlan:
    """Return the same faults, except that these peers leave before the first round."""
    models = [
        replace(model, events=tuple(e for e in model.events if e[1] not in peers))
        if isinstance(model, ScheduledChurn)
        else model
        for model in plan.models
    ]
    leaving = ScheduledChurn(
        events=tuple((0, Position(peer), "leave") for peer in peers)
    )
    return replace(plan, models=(*models, leaving))


def without_models_of(state: PeerState, peers: tuple[int, ...]) -> PeerState:
    """Give these peers the others' mean model; the trainer's slots stay as they are."""
    models = replace(state, slots={}).without(peers)
    return replace(state, params=models.params)


def departed_peers(run: "TrainedRun") -> tuple[int, ...]:
    """Return the peers that have left permanently through a fault."""
    draws = None if run.config.faults.transient else run.faults()
    if draws is None:
        return ()
    return tuple(np.flatnonzero(draws.at(run.network_round).left).tolist())
