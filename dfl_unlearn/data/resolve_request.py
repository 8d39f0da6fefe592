"""Lookup, selection and validation of the samples that a forget request names."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn._core.roster import Peer, Position, Roster, name_of
from dfl_unlearn.data.forget import RECORDS, ForgetRequest, ResolvedRequest
from dfl_unlearn.data.graph_requests import node_owners, with_node_indices, with_owners
from dfl_unlearn.data.peer_data import REMOVED, PeerData, TensorBatch
from dfl_unlearn.data.record_lookup import (
    check_text_is_anonymous,
    class_index,
    class_with_label,
    describe_held_out,
    locate_records,
)
from dfl_unlearn.errors import InvalidForgetSetError
from dfl_unlearn.rng import RngTree
from dfl_unlearn.topology.graph import Topology

# The forget set that last passed validation against each dataset. Both are immutable,
# so ``resolve`` need not check the same pair again.
_VALIDATED: WeakKeyDictionary[PeerData, tuple[object, ...]] = WeakKeyDictionary()


def resolve(
    request: ForgetRequest, data: PeerData, topology: Topology | None = None
) -> ResolvedRequest:
    """Look a request up and validate it; see ``ForgetRequest.resolve``."""
    found = looked_up(request, data, topology)
    if found.is_nothing and found.test_items:
        raise InvalidForgetSetError(
            "request: must name a training sample here, got only held-out records: "
            f"{describe_held_out(found.test_items, data)}; commit this request on "
            "its own, with unlearn or 'dfl-unlearn unlearn RUN'"
        )
    if found.is_nothing:
        raise InvalidForgetSetError(
            "request: must name something to forget, got nothing; an empty list "
            "of requests returns the run's state unchanged"
        )
    if found.is_held_out:
        return found
    if found.about_graph:
        tests = np.flatnonzero(data.test_owners != REMOVED)
        deleted = tests[_deleted_nodes(found, data.test)]
        return replace(found, test_items=tuple(deleted.tolist()))
    key = found.kind, found.peers, found.items, found.normalization, found.coalesced
    if _VALIDATED.get(data) != key:
        _check_forget_set(found, data)
        _VALIDATED[data] = key
    return found


def looked_up(
    request: ForgetRequest, data: PeerData, topology: Topology | None = None
) -> ResolvedRequest:
    """Return a request's owners and samples, which may be forgotten or held out."""
    if isinstance(request, ResolvedRequest):
        found = _in_order_of(request, data)
    else:
        found = _selected(numbered(request, topology or data.roster), data)
    if found.about_graph:
        found = with_owners(found, node_owners(found, data), (topology or data).roster)
    return _with_names(found, data, topology)


def numbered(request: ForgetRequest, names: Topology | Roster) -> ForgetRequest:
    """Return a request with the positions of the owners that it states."""
    if isinstance(request, ResolvedRequest) or not request.peers:
        return request
    index = names.peer_index if isinstance(names, Topology) else names.index
    owners: dict[Position, Peer] = {}
    for peer in request.peers:
        if (position := index(peer)) in owners:
            raise InvalidForgetSetError(
                f"peers: must be different, got {validate.safe_repr(owners[position])} "
                f"and {validate.safe_repr(peer)}, which are both peer "
                f"{name_of(position)}; leave one out"
            )
        owners[position] = peer
    return request.with_owners(list(owners))


def forget_mask(request: ForgetRequest, data: PeerData) -> NDArray[np.bool_]:
    """Return the forget set as a mask over the store; see ``ForgetRequest.mask``."""
    if request.about_graph:
        found = with_node_indices(
            request, data.node_names, len(node_owners(request, data))
        )
        return _deleted_nodes(found, data.store) & data.keep
    found = looked_up(request, data)
    chosen = np.zeros(len(data.store), dtype=np.bool_)
    if found.is_held_out:
        return chosen
    if found.kind == "peer":
        chosen[data.rows(found.requester)] = True
    for peer, rows in zip(found.peers, found.items, strict=False):
        _check_index_range(data, peer, rows)
        chosen[data.rows(peer).start + np.asarray(rows)] = True
    return chosen & data.keep


def local_indices(
    data: PeerData, chosen: NDArray[np.bool_], owners: Iterable[int]
) -> tuple[tuple[int, ...], ...]:
    """Return each owner's local indices of the samples in a mask over the store."""
    return tuple(tuple(np.flatnonzero(chosen[data.rows(i)]).tolist()) for i in owners)


def _in_order_of(request: ResolvedRequest, data: PeerData) -> ResolvedRequest:
    """Follow the owners by name, since training puts the peers in the graph's order."""
    if data.peer_names is None:
        return request
    owners = [data.roster.index(peer) for peer in request.peers]
    return request if tuple(owners) == request.peers else request.with_owners(owners)


def _with_names(
    request: ResolvedRequest, data: PeerData, topology: Topology | None
) -> ResolvedRequest:
    """Let the positions of owners and class know their names, for messages."""
    if topology is not None or data.peer_names is not None:
        roster = data.roster if topology is None else topology.roster
        known = [getattr(peer, "names", ()) for peer in request.peers]
        is_current = (
            all(known) if topology is None else known == [roster.names] * len(known)
        )
        if not is_current:
            owners = (roster.index(Position(peer)) for peer in request.peers)
            request = replace(request, peers=tuple(owners))
    if request.class_id is None or data.classes is None:
        return request
    if getattr(request.class_id, "names", ()) or request.class_id >= data.num_classes:
        return request
    labels = Roster(tuple(map(str, data.classes)))
    return replace(request, class_id=labels.at(request.class_id))


def _selected(request: ForgetRequest, data: PeerData) -> ResolvedRequest:
    """Look up or draw the samples of a request whose owners are positions."""
    if request.about_graph:
        count = len(node_owners(request, data))
        return with_node_indices(request, data.node_names, count)
    if request.selection == "each_peer":
        raise InvalidForgetSetError(
            "request: must be one forget set here, got each peer in turn; pass it "
            "to benchmark, or loop over ForgetRequest.whole_peer(number)"
        )
    if request.selection == "records":
        return _select_records(request, data)
    if request.selection == "poisoned":
        return _select_poisoned(request, data)
    owners = tuple(peer for peer in request.peers if isinstance(peer, Position))
    if request.kind == "class":
        return _select_class(request, owners, data)
    if request.items or request.kind == "peer" or request.is_nothing:
        return ResolvedRequest.of(request)
    for peer in owners:
        if not data.retained[peer]:
            raise InvalidForgetSetError(_holds_nothing(peer))
    if request.is_whole_peers:
        return ResolvedRequest.of(request, items=local_indices(data, data.keep, owners))
    return _draw_fraction(request, owners[0], data)


def _select_records(request: ForgetRequest, data: PeerData) -> ResolvedRequest:
    """Return the request for the training and test samples of its records."""
    if data.ids is not None:
        check_text_is_anonymous(
            request.ids, reason=request.reason, request_id=request.request_id
        )
    hit, tests = locate_records(data, request.ids)
    several = len(np.unique(data.owner[hit])) > 1
    return _of_samples(
        request,
        data,
        hit,
        test_items=tuple(tests.tolist()),
        coalesced=RECORDS if several else (),
    )


def _select_poisoned(request: ForgetRequest, data: PeerData) -> ResolvedRequest:
    """Return the request for the retained samples that carry a trigger."""
    planted = () if data.backdoor is None else data.backdoor.poisoned
    hit = np.isin(data.origin, planted) & data.keep
    if not hit.any():
        raise InvalidForgetSetError(
            "data: must hold samples with a backdoor trigger to forget the "
            "poisoned samples, got none; plant one with backdoored, or with "
            "[data.backdoor] in a file"
        )
    owners = np.unique(data.owner[hit]).tolist()
    coalesced: tuple[str, ...] = ()
    if len(owners) > 1:  # only a coalesced request for samples has several owners
        coalesced = tuple(f"poisoned-{owner}" for owner in owners)
    reason = request.reason or "backdoor"
    return _of_samples(request, data, hit, coalesced=coalesced, reason=reason)


def _of_samples(
    request: ForgetRequest, data: PeerData, hit: NDArray[np.bool_], **changes: Any
) -> ResolvedRequest:
    """Return the request for the samples of a mask, whichever peers own them."""
    owners = tuple(np.unique(data.owner[hit]).tolist())
    items = local_indices(data, hit, owners)
    found = ResolvedRequest.of(request, peers=owners, items=items, **changes)
    # A mean over no samples is undefined, so the peer is then forgotten as a whole.
    emptied = len(owners) == 1 and hit.sum() == data.retained[owners[0]]
    if emptied and request.normalization == "local_mean":
        return replace(found, kind="peer", items=())
    return found


def _draw_fraction(
    request: ForgetRequest, owner: int, data: PeerData
) -> ResolvedRequest:
    """Return the request for a random fraction of the owner's retained samples."""
    assert request.fraction is not None
    retained = np.flatnonzero(data.keep[data.rows(owner)])
    count = max(1, round(request.fraction * len(retained)))
    rng = RngTree(request.seed).numpy("forget", who=owner)
    rows = np.sort(rng.choice(retained, size=count, replace=False))
    return ResolvedRequest.of(request, items=(tuple(rows.tolist()),))


def _select_class(
    request: ForgetRequest, owners: tuple[int, ...], data: PeerData
) -> ResolvedRequest:
    """Return the request for the retained samples of the class, at its owners."""
    if request.label is not None:
        index = class_with_label(data, request.label)
    elif data.label_columns:
        raise InvalidForgetSetError(
            f"class_id: must be left out for {data.label_columns} labels per "
            f"sample, got {request.class_id}; name the samples that have this label "
            "with ForgetRequest.samples"
        )
    else:
        assert request.class_id is not None
        index = class_index(data, request.class_id, "class_id", InvalidForgetSetError)
    if request.items:
        return ResolvedRequest.of(request, class_id=index)
    label = validate.safe_repr(data.classes[index] if data.classes else int(index))
    hit = (data.store.labels.numpy() == index) & data.keep
    holders = np.unique(data.owner[hit])
    for peer in owners:
        if peer not in holders:
            raise InvalidForgetSetError(
                f"peers: must hold samples of class {label}, got peer "
                f"{name_of(peer)}, which has none; leave it out"
            )
    owners = owners or tuple(holders.tolist())
    if not owners:
        raise InvalidForgetSetError(
            f"class_id: some peer must hold the class, got {label}, which "
            "no peer has (any more); choose another"
        )
    items = local_indices(data, hit, owners)
    return ResolvedRequest.of(request, class_id=index, peers=owners, items=items)


def _deleted_nodes(request: ResolvedRequest, nodes: TensorBatch) -> NDArray[np.bool_]:
    """Return which nodes of a batch a graph request deletes."""
    deleted = request.nodes if request.kind in ("nodes", "subgraph") else ()
    return np.isin(nodes.inputs[:, 0].numpy(), deleted)


def _check_forget_set(request: ResolvedRequest, data: PeerData) -> None:
    """Reject samples that are not there, and a request that leaves too few."""
    for peer, rows in zip(request.peers, request.items, strict=False):
        _check_still_retained(data, peer, rows)
    size = request.size(data)
    if size == 0:
        raise InvalidForgetSetError(_holds_nothing(request.requester))
    if size == int(data.keep.sum()):
        raise InvalidForgetSetError(
            f"request: must leave some data in the network, got all {size} "
            "samples; there would be nothing to train on"
        )
    # A coalesced request may include one for a whole peer.
    is_of_one_peer = request.kind == "samples" and not request.coalesced
    takes_all = is_of_one_peer and size == data.retained[request.requester]
    if takes_all and request.normalization == "local_mean":  # a mean over no samples
        raise InvalidForgetSetError(
            f"items: must leave peer {name_of(request.requester)} at least one "
            f"sample under normalization 'local_mean', got all {size}; use kind 'peer' "
            "(ForgetRequest.whole_peer)"
        )


def _holds_nothing(peer: int) -> str:
    return (
        f"peers: must still hold something to forget, got peer {name_of(peer)} with "
        "no samples left; its data are forgotten already, or it never had any. For an "
        "exact guarantee on forgotten data, serve the next request with 'retrain'"
    )


def _check_index_range(data: PeerData, peer: int, rows: tuple[int, ...]) -> None:
    """Reject indices that are out of range for a peer."""
    data.check_peer(peer)
    size = int(data.sizes[peer])
    for row in (rows[0], rows[-1]):
        if not 0 <= row < size:
            raise InvalidForgetSetError(
                f"index {row} out of range for peer {name_of(peer)} (has {size} "
                f"samples); use 0..{size - 1}"
            )


def _check_still_retained(data: PeerData, peer: int, rows: tuple[int, ...]) -> None:
    """Reject indices that are out of range or already forgotten."""
    _check_index_range(data, peer, rows)
    kept = data.keep[data.rows(peer)][np.asarray(rows)]
    if not kept.all():
        raise InvalidForgetSetError(
            f"indices: must be samples that are still there, got "
            f"{rows[int(np.argmin(kept))]} of peer {name_of(peer)}, which is "
            "forgotten already; leave it out"
        )
