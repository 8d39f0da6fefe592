"""Variants of ``at-peer`` in which only the owners compute."""

from dfl_unlearn.engine.personal_state import PINNED, personalized_params
from dfl_unlearn.unlearning.certificates.shared_assumptions import format_peers
from dfl_unlearn.unlearning.protocols.at_peer.local_then_gossip_variant import (
    CorrectedState,
    RequesterVariant,
)

SENT_UNNOISED = (
    "the change, which depends on the forget set, was sent to every peer without noise"
)


class DeltaVariant(RequesterVariant):
    """``reentry="delta"``: the change is broadcast, and every peer adds it."""

    def propagate_result(self, start: CorrectedState) -> None:
        """Broadcast the owners' changes and add them at every peer."""
        run, request = start.peers.run, start.peers.request
        if run.topology.n == 1:
            return  # rounding of the difference would leak the forgotten data
        params = start.params
        used = personalized_params(run.state.params, run.personal)
        changes = {peer: params[peer] - used[peer] for peer in request.peers}
        params[list(changes)] = used[list(changes)]
        start.notes = (SENT_UNNOISED,)
        nbytes = run.model.size * params.element_size()
        for owner, change in changes.items():
            start.peers.transport.broadcast(owner, "change", nbytes, "tree")
            params += change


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
