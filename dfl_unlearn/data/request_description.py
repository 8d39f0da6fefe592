"""Descriptions of forget requests.

Only ``describe_records`` names ids. No certificate, report or stored file uses it.
"""

from collections.abc import Sequence

from dfl_unlearn._core import peer_names, validate
from dfl_unlearn._core.wording import counted, first_few
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.graph_requests import describe_items
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.record_lookup import (
    describe_held_out,
    describe_ids,
    describe_rows,
)


def describe_request(
    request: ForgetRequest,
    labels: Sequence[str],
    data: PeerData | None = None,
    *,
    indices: bool = True,
) -> str:
    """Describe a forget set briefly, e.g. ``all data of peer 3 (bob)``.

    Without ``indices``, peers and classes have only the user's names, as in figures.

    Returns:
        The description, with the request's round if it has one.
    """
    what = _describe_forget_set(request, labels, data, indices=indices)
    return what + describe_arrival(request.round)


def describe_with_size(
    request: ForgetRequest,
    labels: Sequence[str],
    data: PeerData,
    *,
    indices: bool = True,
) -> str:
    """Return ``describe_request``, with the number of samples of a peer or a class."""
    what = describe_request(request.undated, labels, data, indices=indices)
    if request.kind in ("peer", "class") and not request.is_nothing:
        size = describe_size(request, labels, data)
        joins_name = indices and len(request.peers) == 1 and what.endswith(")")
        what = f"{what[:-1]}, {size})" if joins_name else f"{what} ({size})"
    return what + describe_arrival(request.round)


def describe_size(request: ForgetRequest, labels: Sequence[str], data: PeerData) -> str:
    """Count the samples, so that they do not seem to be the last named owner's."""
    size = counted(request.size(data), "sample")
    if len(request.peers) > 1 and peer_names.has_names(labels):
        return f"{size} in all"
    return size


def describe_arrival(round: int | None) -> str:
    """Return the words that follow a forget set if its request has a round, else ""."""
    return "" if round is None else f" after round {round}"


def _describe_forget_set(
    request: ForgetRequest,
    labels: Sequence[str],
    data: PeerData | None,
    *,
    indices: bool,
) -> str:
    if request.is_nothing or request.is_held_out:
        return "no training sample" if request.test_items else "nothing"
    if request.selection == "records":
        return counted(len(set(request.ids)), "record")
    if request.selection == "poisoned":
        return "the poisoned samples"
    owners = "each peer in turn" if request.kind == "peer" else "all peers"
    if request.any_owner:
        owners = "the graph"
    elif request.peers:
        owners = describe_peers(request.peers, labels, indices=indices)
    if request.is_whole_peers and not peer_names.has_names(labels):
        return f"all data of peers {first_few(request.peers)}"
    if request.is_whole_peers:
        return f"all data of {owners}"
    if request.kind == "peer":
        leaving = request.leaves and request.selection == "given"
        return f"all data of {'departing ' if leaving else ''}{owners}"
    if request.kind == "class":
        return f"{describe_class(request, data, indices=indices)} of {owners}"
    if request.about_graph:
        sizes = {"node": sum(map(len, request.items)), "edge": len(request.edges)}
        parts = " and ".join(counted(n, what) for what, n in sizes.items() if n)
        return (
            f"{'features of ' * (request.kind == 'node_features')}{parts} of {owners}"
        )
    if not request.items:
        return f"{request.fraction:g} of the samples of {owners}"
    return f"{counted(request.group_size, 'sample')} of {owners}"


def describe_peers(
    peers: Sequence[int], labels: Sequence[str], *, indices: bool = True
) -> str:
    """Name one peer or the first few; several without names are only counted."""
    name_of = peer_names.format_peer_id if indices else peer_names.name_of_peer
    if len(peers) == 1:
        return f"peer {name_of(labels, peers[0])}"
    if not peer_names.has_names(labels):
        return f"{len(peers)} peers"
    return f"peers {first_few([name_of(labels, i) for i in peers])}"


def describe_class(
    request: ForgetRequest, data: PeerData | None, *, indices: bool = True
) -> str:
    """Name a request's class by its label, and by its index where that differs."""
    index, label = request.class_id, request.label
    if index is None:
        return f"label {validate.safe_repr(label)}"
    if data is None or data.classes is None or index >= data.num_classes:
        return f"class {index}"
    named = f"label {validate.safe_repr(data.classes[index])}"
    return f"{named} (class {index})" if indices else named


def describe_records(
    request: ForgetRequest, data: PeerData, *, held_out: bool = True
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
