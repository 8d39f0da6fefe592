"""Participation in a request under peer churn.

A peer that has left permanently does not participate, and its data leaves with it: the
objective, target and mean model of a request are those of the remaining peers. A peer
that is temporarily down is awaited (``engine.messages.faulty_transport``), because an
all-reduce needs it.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn.accounting.certificate import Assumption
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.messages.faulty_transport import (
    SUMS,
    FaultyTransport,
    PeerLeftError,
)
from dfl_unlearn.engine.messages.transport import Transport
from dfl_unlearn.engine.rounds.global_objective import training_residual
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.errors import RefusedError, UnknownPeerError
from dfl_unlearn.unlearning.certificates.shared_assumptions import format_peers
from dfl_unlearn.unlearning.context import ProtocolContext

T = TypeVar("T")


def check_owners_present(run: TrainedRun, request: ForgetRequest) -> None:
    """Reject a request about peers that have left."""
    draws = run.faults()
    if draws is None:
        return
    left = draws.at(run.network_round).left
    gone = [peer for peer in request.peers if left[peer]]
    if gone:
        raise UnknownPeerError(
            f"request: must be about peers of the network, got peer {gone[0]}, which "
            f"had left permanently by round {run.network_round}; its data left with it"
        )


def without_departed_peer_data(run: TrainedRun, left: NDArray[np.bool_]) -> TrainedRun:
    """Return the run without the data of the peers in the mask ``left``, ``(N,)``.

    Their models are replaced by the mean of the others, so that the mean over all
    peers equals that of the remaining ones.
    """
    if not left.any():
        return run
    gone = np.repeat(left, run.data.sizes)
    return replace(
        run,
        data=replace(run.data, dropped=gone | ~run.data.keep),
        state=run.state.without(np.flatnonzero(left).tolist()),
    )


def with_present_peers(peers: ProtocolContext, compute: Callable[[], T]) -> T:
    """Restrict ``peers.run`` to those present, for a computation with all-reduces.

    If a peer leaves meanwhile, the computation is repeated without it.
    """
    run, request, transport = peers.run, peers.request, peers.transport
    if not isinstance(transport, FaultyTransport):
        return compute()
    transport.wait_for(request.requester)
    transport.mark("received")
    while True:
        gone = [peer for peer in request.peers if transport.left[peer]]
        if gone:
            raise RefusedError(
                "request: must come from peers that stay until it is computed, got "
                f"peer {gone[0]}, which left earlier; no budget was spent and nothing "
                "was released: its data left with it, repeat the request for the "
                "other peers"
            )
        transport.freeze_all_reduce_members()
        peers.run = without_departed_peer_data(run, transport.left)
        try:
            result = compute()
            transport.fill(8 * run.model.size, request.requester)
        except PeerLeftError:
            continue
        transport.mark("computed")
        return result


def restrict_to_final_members(run: TrainedRun) -> TrainedRun:
    """Return the run restricted to the peers present at the end of training.

    The recorded residual is recomputed as those peers would have recorded it.
    """
    draws = run.faults()
    if draws is None or run.network_round == 0:
        return run
    left = draws.at(run.network_round - 1).left
    record = run.record
    present = without_departed_peer_data(run, left)
    if present is run or record is None or not record.training_residual:
        return present
    weighting = run.config.peer_weighting
    written = training_residual(run.model, present.data, weighting, present.state)
    return replace(present, record=replace(record, training_residual=written))


def next_round_with_requester(run: TrainedRun, request: ForgetRequest) -> int:
    """Return the next network round in which the requester is available."""
    transport = run.transport()
    if not isinstance(transport, FaultyTransport):
        return run.network_round
    transport.wait_for(request.requester)
    return transport.clock


def announce_retraining(
    run: TrainedRun, request: ForgetRequest, transport: Transport
) -> TrainedRun:
    """Notify every peer that has not left to retrain from scratch; return their run.

    Without faults this is ``run``, and nothing is sent.
    """
    if not isinstance(transport, FaultyTransport):
        return run
    transport.wait_for(request.requester)
    transport.mark("received")
    transport.broadcast(request.requester, "start again", 0, "flood")
    lacking = np.flatnonzero(transport.uncorrected_peers).tolist()
    if lacking:
        raise RefusedError(
            "retrain: must reach every peer that has not left within "
            f"{transport.patience} rounds, got no route to {format_peers(lacking)}; no "
            "model was changed: raise the fault plan's patience, or use newton-fisher"
        )
    transport.members = ~transport.left
    return without_departed_peer_data(run, transport.left)


def membership_assumptions(run: TrainedRun, transport: Transport) -> list[Assumption]:
    """Return the assumption on which peers participated.

    Departures are sampled independently of the data, and the number of all-reduces is
    public, so all later randomness depends only on public values. If a correction needs
    more all-reduces than that, the guarantee is conditional on it needing them without
    the forget set too.
    """
    if not isinstance(transport, FaultyTransport):
        return []
    count = int(transport.members.sum())
    drawn = "availability and message delivery are sampled independently of the data"
    gone = (
        "the others have left permanently with their data: the target is that of the "
        "participating peers; "
    )
    same = transport.sums <= SUMS
    timing = (
        f"; the correction took more than the public number of {SUMS} all-reduces, "
        "which is assumed to hold without the forget set too"
    )
    return [
        Assumption(
            name="peers that take part",
            value=f"{count} of {run.topology.n}",
            source="proven" if same else "assumed",
            note=(gone if count < run.topology.n else "")
            + drawn
            + ("" if same else timing),
        )
    ]


def training_fault_notes(run: TrainedRun) -> tuple[str, ...]:
    """Return the certificate note on the faults during training."""
    if not run.config.faults.unreliable:
        return ()
    broken = run.config.faults.breaks(run.config.trainer)
    return (
        "the network had faults"
        + (f" ({'; '.join(broken)})" if broken else "")
        + ": the guarantee does not depend on how gossip mixes, since the distance "
        "to the target is measured at the trained models",
    )
