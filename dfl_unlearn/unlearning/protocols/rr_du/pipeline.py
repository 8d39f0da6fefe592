"""Steps shared by all RR-DU variants: check, plan the route, walk, broadcast."""

import numpy as np
import torch

from dfl_unlearn._core import validate
from dfl_unlearn.accounting.certificate_evidence import Evidence
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.messages.transport import multiples_after_broadcast
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.errors import TopologyError, UnsupportedRequestError
from dfl_unlearn.rng import RngTree
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.random_walks import Walk, refuse_dead_ends
from dfl_unlearn.unlearning.certificates.shared_assumptions import check_multiple_peers
from dfl_unlearn.unlearning.certificates.simulated_or_secure_noise import (
    reject_secure_after_seeded,
)
from dfl_unlearn.unlearning.contracts import Cost, Outcome
from dfl_unlearn.unlearning.protocols.rr_du.certificate import Claim
from dfl_unlearn.unlearning.protocols.rr_du.hyperparameters import RrDuFields
from dfl_unlearn.unlearning.protocols.rr_du.token_route import (
    NaturalVisit,
    Route,
    sample_token_route,
)
from dfl_unlearn.unlearning.protocols.rr_du.token_updates import Token, Watch
from dfl_unlearn.unlearning.protocols.rr_du.walk_hyperparameters import WalkSchedule
from dfl_unlearn.unlearning.requests.adoption_and_recovery import (
    final_ledger_status,
    run_recovery_rounds,
)
from dfl_unlearn.unlearning.requests.delivery_progress import progress_under_faults
from dfl_unlearn.unlearning.requests.participants_under_churn import (
    next_round_with_requester,
    restrict_to_final_members,
    wait_for_requester,
)


def check_topology_walkable(
    protocol: RrDuFields, topology: Topology, request: ForgetRequest
) -> None:
    """Reject a topology that the token cannot walk."""
    check_multiple_peers(topology, "rr-du")
    if topology.directed:
        raise TopologyError(
            "rr-du: needs an undirected topology, so that the token can return over "
            f"every edge, got a directed one ({validate.safe_repr(topology.name)}); "
            "add the reverse of every edge, or leave rr-du out"
        )
    if request.peers:
        _effective_natural_visit(protocol, topology, request.requester)


def _effective_natural_visit(
    protocol: RrDuFields, topology: Topology, source: int
) -> NaturalVisit:
    """Return the effective ``natural_visit``; a dead end forces relaying."""
    if protocol.natural_visit == "exclude":
        try:
            refuse_dead_ends(topology, source)
        except TopologyError:
            if protocol.relearning == "plain":
                raise
            return "relay"
    return protocol.natural_visit


def check_walk_and_budget(
    protocol: RrDuFields, run: TrainedRun, request: ForgetRequest
) -> None:
    """Reject a walk that is unsupported, unprovable or over budget."""
    check_topology_walkable(protocol, run.topology, request)
    if run.config.faults.unreliable and protocol.dissemination == "gossip_average":
        raise UnsupportedRequestError(
            "dissemination: must be 'tree', 'flood' or 'push' in a network with "
            "faults, got 'gossip_average'; set dissemination='tree'"
        )
    if protocol.noise_mode == "secure":
        reject_secure_after_seeded(run, request)
    if protocol.alignment == "lightweight" and len(request.peers) > 1:
        raise UnsupportedRequestError(
            f"request: must have one owner with alignment='lightweight', got "
            f"{len(request.peers)}; use alignment='exact'"
        )
    multiples_after_broadcast(run.topology, request.requester, protocol.dissemination)
    plan_guarantee(protocol, run, request).check_budget(run, request)


def plan_route(protocol: RrDuFields, run: TrainedRun, request: ForgetRequest) -> Route:
    """Return the token's route, which does not depend on the data."""
    n = len(run.topology.members)
    complete = len(run.topology.edges) == n * (n - 1) // 2
    auto: Walk = "uniform" if complete else "mh"
    route = sample_token_route(
        run.topology,
        request.requester,
        restart=protocol.restart_probability or 1 / n,
        hops=WalkSchedule.of(protocol, run, request).hops,
        walk=auto if protocol.walk == "auto" else protocol.walk,
        lazy=protocol.lazy,
        natural_visit=_effective_natural_visit(
            protocol, run.topology, request.requester
        ),
        importance=protocol.visit_correction == "importance"
        or (protocol.visit_correction == "auto" and not complete),
        max_weight=protocol.max_visit_weight,
        rng=run.rng,
        request_id=request.request_id,
        draws=run.faults(),
        clock=next_round_with_requester(run, request),
        max_visits=protocol.max_visits,
    )
    return route if protocol.max_visits is None else route.cut(protocol.max_visits)


def plan_guarantee(
    protocol: RrDuFields, run: TrainedRun, request: ForgetRequest
) -> Claim:
    """Return the releases and the guarantee of the planned walk."""
    route = plan_route(protocol, run, request)
    return Claim.of(protocol, restrict_to_final_members(run), request, route)


def unlearn(
    protocol: RrDuFields,
    run: TrainedRun,
    request: ForgetRequest,
    rng: RngTree,
    watch: Watch | None,
) -> Outcome:
    """Walk the token and let every peer adopt its model."""
    route, whole, transport = plan_route(protocol, run, request), run, run.transport()
    wait_for_requester(run, request, transport)
    run = restrict_to_final_members(run)
    claim = Claim.of(protocol, run, request, route)
    token = Token(protocol, run, request, rng, route, claim)
    transport.mark("computed")
    theta = token.walk(watch)
    transport.mark("charged")
    sent = route.send(transport, 8 * run.model.size * token.rule.vectors, token.work)
    transport.mark("released")
    row = theta.to(run.state.params.dtype)
    last = int(route.holders[route.last])
    held = multiples_after_broadcast(run.topology, last, protocol.dissemination)
    transport.broadcast(
        last,
        "final model",
        run.model.size * row.element_size(),
        protocol.dissemination,
        rng.numpy("walk", who=last, request=request.request_id, draw=1),
    )
    transport.correct()
    rows = (torch.from_numpy(held)[:, None] * theta).to(row.dtype)
    state, _ = run_recovery_rounds(whole, run.data, rows, 0, transport)
    certificate = token.guarantee.statement
    if claim.has_ledger_entries:
        ended = final_ledger_status(transport, certificate.status)
        run.ledger.commit(request.request_id, status=ended)
    return Outcome(
        run=whole,
        request=request,
        protocol=protocol,
        state=state,
        certificate=certificate,
        evidence=Evidence.of("rr-du", request.request_id, claim.assumptions),
        cost=Cost(
            hops=len(route.holders),
            sample_gradients=token.gradients + claim.gradients,
        ),
        ledger=run.ledger,
        messages=transport.log,
        trace={
            "holder": route.holders.astype(np.float64),
            "gap": np.diff(route.visits).astype(np.float64),
            "messages": sent.astype(np.float64),
        },
        info={
            "visits": len(route.visits),
            "start_noise_std": claim.initial_noise_std,
            "visit_noise_std": claim.per_visit_noise_std,
            "noised_start_norm": token.start_norm,
            "model_norm": float(theta.norm()),
            **claim.variant.start_diagnostics(claim.initial_noise_std, run.model.size),
        },
        notes=token.notes(),
        progress=progress_under_faults(
            transport,
            generations=0 if route.faulty is None else route.faulty.generations,
            dropped=0 if route.faulty is None else route.faulty.dropped,
        ),
    )
