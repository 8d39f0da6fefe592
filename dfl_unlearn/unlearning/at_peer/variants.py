"""Lookup of the ``at-peer`` variant for each value of ``reentry``."""

from collections.abc import Mapping

from dfl_unlearn.unlearning.at_peer.fields import AtPeerFields, Reentry
from dfl_unlearn.unlearning.at_peer.neighbours import AllPeers, Notify
from dfl_unlearn.unlearning.at_peer.network_rewind import RewindNetwork
from dfl_unlearn.unlearning.at_peer.owners import Delta, Maintain, Pinned, Scaled
from dfl_unlearn.unlearning.at_peer.requester import Requester

_VARIANTS: Mapping[Reentry, type[Requester]] = {
    "requester": Requester,
    "scaled": Scaled,
    "delta": Delta,
    "all": AllPeers,
    "notify": Notify,
    "pinned": Pinned,
    "maintain": Maintain,
    "rewind_network": RewindNetwork,
}


def choose_variant(protocol: AtPeerFields) -> Requester:
    """Return the variant selected by the hyperparameters."""
    return _VARIANTS[protocol.reentry](protocol)
