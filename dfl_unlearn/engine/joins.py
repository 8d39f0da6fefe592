"""Peers that join a trained network, and the stages into which they divide training.

A stage is ordinary training of the peers that are present, so the code for a fixed
network also repeats, differentiates and audits a run with joins, one stage at a time.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.data.joined_peers import first_peers
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.errors import TopologyError
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.peer_departure import without_peer

UNDATED = Assumption(
    name="dates of a joined peer's samples",
    value="after the extractor's publication",
    source="assumed",
    state="unknown",
    note="dates were checked only for the peers that were present from the start",
)


@dataclass(frozen=True, kw_only=True, eq=False)
class Join:
    """The arrival of a peer.

    Attributes:
        round: Rounds completed when it joined.
        neighbors: The peers from whose models it started.
        before: The topology just before.
        requests: Number of forget requests that had been applied.
    """

    round: int
    neighbors: tuple[int, ...]
    before: Topology
    requests: int = 0

    @property
    def peer(self) -> int:
        """The index of the new peer."""
        return self.before.n

    def __repr__(self) -> str:
        """Return the peer, round and neighbours."""
        roster = self.before.roster
        peer = f"position {self.peer}" if roster.has_names else f"peer {self.peer}"
        neighbors = tuple(map(roster.key, self.neighbors))
        return f"Join({peer}, round {self.round}, neighbors {neighbors})"


@dataclass(frozen=True, kw_only=True, eq=False)
class JoinStage:
    """The rounds ``first .. last - 1``, with the peers present in them.

    ``join`` ends the stage, and is None for the last one. A stage may have no rounds.
    """

    first: int
    last: int
    topology: Topology
    data: PeerData
    join: Join | None

    @property
    def trains(self) -> bool:
        """Whether it has rounds, and a peer with samples to train on."""
        return self.first < self.last and bool(self.data.retained.any())


def training_stages(
    topology: Topology, data: PeerData, joins: Sequence[Join], rounds: int
) -> Iterator[JoinStage]:
    """Yield the stages of training a network, given as it is now, from scratch.

    A peer that has left is absent from all stages, unless the network needed it to stay
    connected at the time. It then relays without samples.
    """
    first = 0
    for join in joins:
        last = max(first, min(join.round, rounds))
        yield JoinStage(
            first=first,
            last=last,
            topology=_without_peers(join.before, topology.left),
            data=first_peers(data, join.peer),
            join=join,
        )
        first = last
    yield JoinStage(first=first, last=rounds, topology=topology, data=data, join=None)


def _without_peers(topology: Topology, left: Sequence[int]) -> Topology:
    """Remove those of the peers that can leave, in any order."""
    before = None
    while topology is not before:
        before = topology
        for peer in left:
            if peer < topology.n and peer not in topology.left:
                with suppress(TopologyError):
                    topology = without_peer(topology, peer)
    return topology
