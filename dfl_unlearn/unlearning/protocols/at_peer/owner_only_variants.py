"""Variants of ``at-peer`` in which only the owners compute."""

import torch

from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.engine.messages.transport import multiples_after_broadcast
from dfl_unlearn.engine.personal_state import PINNED, personalized_params
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.certificates.correction_weights import (
    check_influence_weights,
    correction_weights,
)
from dfl_unlearn.unlearning.certificates.retain_objective import network_objective
from dfl_unlearn.unlearning.certificates.shared_assumptions import (
    format_peers,
    scaled_broadcast_notes,
)
from dfl_unlearn.unlearning.protocols.at_peer.local_then_gossip_variant import (
    CorrectedState,
    RequesterVariant,
)

SENT_UNNOISED = (
    "the change, which depends on the forget set, was sent to every peer without noise"
)


class DeltaVariant(RequesterVariant):
    """``reentry="delta"``: the change is broadcast, and peer j adds a_j times it."""

    def check(self, run: TrainedRun, request: ResolvedRequest) -> None:
        """Also reject influence weights that are unavailable for this run."""
        super().check(run, request)
        check_influence_weights(self.protocol.influence_weights, run, request.requester)

    def propagate_result(self, start: CorrectedState) -> None:
        """Broadcast the owners' changes and add every peer's multiple of them."""
        run, request, rng = start.peers.run, start.peers.request, start.peers.rng
        if run.topology.n == 1:
            return  # rounding of the difference would leak the forgotten data
        protocol, params = self.protocol, start.params
        used = personalized_params(run.state.params, run.personal)
        changes = {peer: params[peer] - used[peer] for peer in request.peers}
        params[list(changes)] = used[list(changes)]
        objective = network_objective(run, start.peers.retain)
        kind, mean = protocol.influence_weights, run.state.params.double().mean(0)
        weights = correction_weights(kind, run, request, objective, mean, rng)
        how = protocol.dissemination
        start.notes = (SENT_UNNOISED,)
        for owner, change in changes.items():
            generator = None
            if how == "push":
                generator = rng.numpy("walk", who=owner, request=request.request_id)
            start.peers.transport.broadcast(
                owner, "change", run.model.size * params.element_size(), how, generator
            )
            held = weights * multiples_after_broadcast(run.topology, owner, how)
            params += torch.from_numpy(held).to(params)[:, None] * change
            start.notes += scaled_broadcast_notes(run, owner, how, "the change")


class PinnedVariant(RequesterVariant):
    """``reentry="pinned"``: the change stays with its owner and is never mixed."""

    violates = (("shared model", "unchanged: the change is stored separately"),)

    def propagate_result(self, start: CorrectedState) -> None:
        """Move every owner's change from its shared model to its personal state."""
        run, request = start.peers.run, start.peers.request
        params, personal = start.params, start.personal
        for peer in request.peers:
            pinned = params[peer] - run.state.params[peer]
            personal[peer] = {**personal.get(peer, {}), PINNED: pinned}
            params[peer] = run.state.params[peer]
        start.notes = (
            f"the change stays with {format_peers(request.peers)}: it is added to the "
            "shared model only for local use and is never sent, so all other peers "
            "are unchanged",
        )
