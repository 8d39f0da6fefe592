"""Requests whose requester leaves the network.

A protocol that only trains does so on ``network_after``, and declares this with
``ProtocolSupport.without_requester``. In any other protocol the peer participates as a
relay and leaves once the request is executed. Dropping its model reads no data, so the
protocol's guarantee still holds. In both cases the objective is the mean over the
remaining peers.

The trainer state is reset: gradient trackers sum to the gradients, and push-sum weights
to N, only if the departing peer is included, and its messages may still be in flight.
"""

from collections.abc import Iterable
from dataclasses import replace

from dfl_unlearn._core import peer_names
from dfl_unlearn.accounting.certificate import with_reference
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.simulation.absent_owners import without_models_of
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.chosen_options import with_options
from dfl_unlearn.unlearning.contracts import Outcome
from dfl_unlearn.unlearning.requests.optimizer_state_reset import reset_trainer_state
from dfl_unlearn.unlearning.support import support_of


def without_departing_peer(run: TrainedRun, request: ResolvedRequest) -> TrainedRun:
    """Return the run on the post-request topology, with its data unchanged."""
    if not request.leaves:
        return run
    return replace(
        run,
        topology=run.network_after(request),
        state=reset_trainer_state(run.state, run.config),
    )


def runs_without_requester(outcome: Outcome) -> bool:
    """Return ``without_requester`` of the protocol, with the options that it chose."""
    return support_of(with_options(outcome.protocol, outcome.chosen)).without_requester


def check_reference_peers(
    run: TrainedRun, request: ResolvedRequest, reference: TrainedRun
) -> None:
    """Reject a reference trained with other peers than those that remain."""
    left = run.network_after(request).left
    if reference.topology.left != left:
        needed = [*map(run.topology.roster.key, left)]
        got = [*map(reference.topology.roster.key, reference.topology.left)]
        raise InvalidArgumentError(
            f"reference: must be trained without the peers {needed}, which leave "
            f"or have left, got a run without {got}; pass "
            "reference=True, or leave_out(run, request)"
        )


def restrict_to_remaining_peers(outcome: Outcome) -> Outcome:
    """Drop the models of ``Outcome.departed``, and say that they are not covered."""
    if not outcome.departed:
        return outcome
    topology, claim = outcome.topology, outcome.certificate

    def named(peers: Iterable[int]) -> str:
        return ", ".join(peer_names.format_peer(topology.labels, i) for i in peers)

    uncovered = sorted({*outcome.departed, *outcome.still_holding})
    count = len(set(topology.members.tolist()).difference(uncovered))
    kind = "corrected" if outcome.still_holding else "remaining"
    covered = f"covers the {count} {kind} peers"
    who, gone = named(uncovered), named(outcome.departed)
    exposed = f"{gone} left earlier, with models that no protocol can reach"
    if claim is not None:
        claim = replace(
            claim,
            notes=(*claim.notes, f"the guarantee {covered}, and not {who}"),
            exposure=(*claim.exposure, exposed),
        )
    return replace(
        outcome,
        state=without_models_of(outcome.state, outcome.departed),
        certificate=claim,
        info={**outcome.info, "note_departure": f"The result {covered}: {exposed}."},
    )


def with_departures_in_reference(outcome: Outcome) -> Outcome:
    """Add to a certificate's reference how it treats the peers that leave or left."""
    claim, progress = outcome.certificate, outcome.progress
    if claim is None:
        return outcome
    relays = outcome.request.leaves and not runs_without_requester(outcome)
    network = outcome.run.topology if relays else outcome.topology
    left_by_fault = set() if progress is None else set(progress.left_before_start)
    clauses = {
        "among the remaining peers": network.left or outcome.departed,
        "with the departing peer as a relay": relays,
        "without the data of the peers that had left": left_by_fault.difference(
            outcome.departed
        ),
    }
    reference = ", ".join([claim.reference, *filter(clauses.get, clauses)])
    if reference == claim.reference:
        return outcome
    return replace(outcome, certificate=with_reference(claim, reference))


def drop_departed_peers(outcome: Outcome) -> Outcome:
    """Remove the state of departing and departed peers from an outcome."""
    left = outcome.topology.left
    if not left:
        return outcome
    outcome = replace(
        outcome,
        state=outcome.state.without(left),
        personal={i: own for i, own in outcome.personal.items() if i not in left},
    )
    if not outcome.request.leaves:
        return outcome
    before, after, claim = outcome.run.topology, outcome.topology, outcome.certificate
    who = peer_names.format_peer(before.labels, outcome.request.requester)
    if claim is not None:
        when = (
            "left first and does not participate"
            if runs_without_requester(outcome)
            else "participates until the request is executed and then leaves"
        )
        claim = replace(
            claim,
            notes=(
                *claim.notes,
                f"{who} {when}, also in the reference without its data",
            ),
            exposure=(*claim.exposure, f"{who} leaves with the models that it held"),
        )
    note = (
        f"The network continues without {who}: {len(after.members)} peers, spectral "
        f"gap {after.spectral_gap:.3g} instead of {before.spectral_gap:.3g}."
    )
    # After a request with a round, training continues. It keeps the trainer's state if
    # the protocol rebuilt that state without the requester.
    is_paused = outcome.request.round is not None
    state = outcome.state
    if not (is_paused and runs_without_requester(outcome)):
        state = reset_trainer_state(state, outcome.run.config)
    return replace(
        outcome,
        state=state,
        certificate=claim,
        info={**outcome.info, "note_departure": note},
    )
