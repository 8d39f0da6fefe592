"""Descriptions of forget requests.

Only ``describe_records`` names ids. No certificate, report or stored file uses it.
"""

from collections.abc import Sequence

from dfl_unlearn._core import peer_names, validate
from dfl_unlearn._core.wording import counted, first_few
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.data.graph_requests import describe_items
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.record_lookup import (
    describe_held_out,
    describe_ids,
    describe_rows,
)


def describe_request(
    request: ResolvedRequest,
    labels: Sequence[str],
    data: PeerData | None = None,
) -> str:
    """Describe a forget set briefly, e.g. ``all data of peer bob``.

    Returns:
        The description, with the request's round if it has one.
    """
    what = _describe_forget_set(request, labels, data)
    return what + describe_arrival(request.round)


def describe_with_size(
    request: ResolvedRequest,
    labels: Sequence[str],
    data: PeerData,
) -> str:
    """Return ``describe_request``, with the number of samples of a peer or a class."""
    what = describe_request(request.undated, labels, data)
    if request.kind in ("peer", "class") and not request.is_nothing:
        size = describe_size(request, labels, data)
        what = f"{what} ({size})"
    return what + describe_arrival(request.round)


def describe_size(
    request: ResolvedRequest, labels: Sequence[str], data: PeerData
) -> str:
    """Count the samples, so that they do not seem to be the last named owner's."""
    size = counted(request.size(data), "sample")
    if len(request.peers) > 1 and peer_names.has_names(labels):
        return f"{size} in all"
    return size


def describe_arrival(round: int | None) -> str:
    """Return the words that follow a forget set if its request has a round, else ""."""
    return "" if round is None else f" after round {round}"


def _describe_forget_set(
    request: ResolvedRequest,
    labels: Sequence[str],
    data: PeerData | None,
) -> str:
    if request.is_nothing or request.is_held_out:
        return "no training sample" if request.test_items else "nothing"
    owners = describe_peers(request.peers, labels)
    if request.any_owner:
        owners = "the graph"
    if request.is_whole_peers and not peer_names.has_names(labels):
        return f"all data of peers {first_few(request.peers)}"
    if request.is_whole_peers:
        return f"all data of {owners}"
    if request.kind == "peer":
        return f"all data of {'departing ' if request.leaves else ''}{owners}"
    if request.kind == "class":
        return f"{describe_class(request, data)} of {owners}"
    if request.about_graph:
        sizes = {"node": sum(map(len, request.items)), "edge": len(request.edges)}
        parts = " and ".join(counted(n, what) for what, n in sizes.items() if n)
        return (
            f"{'features of ' * (request.kind == 'node_features')}{parts} of {owners}"
        )
    return f"{counted(request.group_size, 'sample')} of {owners}"


def describe_peers(peers: Sequence[int], labels: Sequence[str]) -> str:
    """Name one peer or the first few; several without names are only counted."""
    if len(peers) > 1 and not peer_names.has_names(labels):
        return f"{len(peers)} peers"
    return peer_names.format_peers(labels, peers)


def describe_class(request: ResolvedRequest, data: PeerData | None) -> str:
    """Name a request's class by its label."""
    index = request.class_id
    assert index is not None
    if data is None or data.classes is None or index >= data.num_classes:
        return f"class {index}"
    return f"label {validate.safe_repr(data.classes[index])}"


def describe_records(
    request: ResolvedRequest, data: PeerData, *, held_out: bool = True
) -> dict[str, str]:
    """Name the records of a resolved request, for the user who made it.

    ``held_out`` is False if the test set repeats the training set.

    Returns:
        ``records``, the ids and source rows of the forget set, and ``held out``, those
        of the test samples; or a graph's ``nodes`` and ``edges``. Each is left out if
        there are none.
    """
    lines = describe_items(request, data.node_names) if request.about_graph else {}
    if not (request.is_nothing or request.is_held_out or request.about_graph):
        gone, ids = request.mask(data), data.ids
        text = describe_rows(data.origin[gone], data)
        if ids is not None:
            text = f"{describe_ids(ids[gone])}; {text}"
            named = set(ids[gone])
            if others := sum(x in named for x in ids[data.keep & ~gone]):
                text += f"; {counted(others, 'other row')} with these ids retained"
        lines["records"] = text
    if held_out and request.test_items and not request.about_graph:
        lines["held out"] = describe_held_out(request.test_items, data)
    return {key: validate.strip_control_chars(text) for key, text in lines.items()}
