"""Transfer of statistics and forget-set data to the requester.

After training every peer has the statistics. A request reduces them at its requester,
and the others delete their copies when the new model arrives. Nothing here is sent for
the first request of a single owner, or for its later ones.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from itertools import pairwise

import networkx as nx

from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.simulation.training.curvature_statistics import Statistics
from dfl_unlearn.unlearning.context import ProtocolContext


def send_statistics_to_requester(
    peers: ProtocolContext, statistics: Statistics
) -> None:
    """Send statistics reduced by an earlier request to the current requester."""
    transport, requester = peers.transport, peers.request.requester
    if statistics.holder not in (None, requester):
        graph = transport.topology.graph
        for edge in pairwise(nx.shortest_path(graph, statistics.holder, requester)):
            transport.send(*edge, "reduced statistics", _nbytes(statistics))


def gather_forget_set_at_requester(
    peers: ProtocolContext,
    counts: Mapping[int, int],
    kind: str = "forgotten samples",
    *,
    sample_bytes: int | None = None,
    sums_bytes: int | None = None,
) -> bool:
    """Send the other owners' parts of a forget set to the requester along a tree.

    ``counts`` comes from ``forget_counts_by_owner``; ``kind`` names the samples in
    the log. Owners send samples of ``sample_bytes`` each or sums of ``sums_bytes``,
    aggregated on the way; None marks a form that is not sufficient. Returns whether
    sums were sent, which happens if they take fewer bytes.
    """
    transport, requester = peers.transport, peers.request.requester
    others = [owner for owner in counts if owner != requester]
    if not others:
        return False
    paths = nx.shortest_path(transport.topology.graph, target=requester)
    samples: Counter[tuple[int, int]] = Counter()
    for owner in others:
        samples.update(dict.fromkeys(pairwise(paths[owner]), counts[owner]))
    summed = sample_bytes is None or (
        sums_bytes is not None
        and sums_bytes * len(samples) < sample_bytes * samples.total()
    )
    for edge in sorted(samples, key=lambda edge: (-len(paths[edge[0]]), edge)):
        if summed:
            transport.send(*edge, f"sums of {kind}", sums_bytes or 0)
        else:
            transport.send(*edge, kind, (sample_bytes or 0) * samples[edge])
    return summed


def assign_statistics_holder(peers: ProtocolContext, reduced: Statistics) -> Statistics:
    """Store reduced statistics at the requester, or at a neighbour if it leaves."""
    holder = requester = peers.request.requester
    if peers.request.leaves:
        holder = min(peers.transport.topology.graph.neighbors(requester))
        peers.transport.send(requester, holder, "reduced statistics", _nbytes(reduced))
    return replace(reduced, holder=holder)


def statistics_exposure(
    run: TrainedRun, request: ResolvedRequest, what: str
) -> tuple[str, ...]:
    """Return the exposure lines for the statistics, which are never covered."""
    lines = [
        f"stored curvature statistics ({what}): every peer received them without "
        "noise, and they depend on the forget set. A commit keeps only the reduced "
        "ones, at one peer; anyone who has both learns the forget set's sums from "
        "the difference"
    ]
    if len(request.peers) > 1:
        lines.append(
            "the other owners may send their forgotten samples, or sums of them, to "
            "the requester without noise; peers on the route observe them"
        )
    if run.carried_out or request.leaves:
        lines.append(
            "reduced statistics are sent without noise when another peer needs them; "
            "peers on the route observe them"
        )
    return tuple(lines)


def _nbytes(statistics: Statistics) -> int:
    return sum(value.nbytes for value in statistics.shared.values())
