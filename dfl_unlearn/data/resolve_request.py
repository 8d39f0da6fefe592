"""Lookup, selection and validation of the samples that a forget request names."""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn.data.graph_requests import with_node_indices, with_owners
from dfl_unlearn.data.peer_data import REMOVED, PeerData
from dfl_unlearn.data.record_lookup import (
    check_text_is_anonymous,
    class_with_label,
    describe_held_out,
    locate_records,
)
from dfl_unlearn.errors import InvalidForgetSetError
from dfl_unlearn.rng import RngTree

if TYPE_CHECKING:
    from dfl_unlearn.data.forget import ForgetRequest


# The forget set that last passed validation against each dataset. Both are immutable,
# so ``resolve`` need not check the same pair again.
_VALIDATED: "WeakKeyDictionary[PeerData, tuple[object, ...]]" = WeakKeyDictionary()

RECORDS = ("records",)
"""``coalesced`` of a resolved request for records that several peers own."""


def looked_up(request: "ForgetRequest", data: PeerData) -> "ForgetRequest":
    """Replace ids by sample indices, and a label by its class index."""
    if _is_of_another_order(request, data):
        return _in_order_of(request, data)
    if request.label is not None:
        return replace(
            request, class_id=class_with_label(data, request.label), label=None
        )
    if request.about_graph and request.ids:
        count = len(request._node_owner(data))
        return with_node_indices(request, data.node_names, count)
    if request.selection != "records":
        return request
    if data.ids is not None:
        check_text_is_anonymous(
            request.ids, reason=request.reason, request_id=request.request_id
        )
    hit, tests = locate_records(data, request.ids)
    owners = tuple(np.unique(data.owner[hit]).tolist())
    request = replace(
        request,
        selection="given",
        ids=(),
        peers=owners,
        items=local_indices(data, hit, owners),
        test_items=tuple(tests.tolist()),
        coalesced=RECORDS if len(owners) > 1 else (),
        peer_order=data.peer_names or (),
    )
    # A mean over no samples is undefined, so the peer is then forgotten as a whole.
    emptied = len(owners) == 1 and hit.sum() == data.retained[owners[0]]
    if emptied and request.normalization == "local_mean":
        return replace(request, kind="peer", items=())
    return request


def resolve(request: "ForgetRequest", data: PeerData) -> "ForgetRequest":
    """Fill in owners and sample indices, and validate them against the data."""
    if request.ids or request.label is not None or _is_of_another_order(request, data):
        return request.looked_up(data).resolve(data)
    if request.is_nothing and request.test_items:
        raise InvalidForgetSetError(
            "request: must name a training sample here, got only held-out records: "
            f"{describe_held_out(request.test_items, data)}; commit this request on "
            "its own, with unlearn or 'dfl-unlearn unlearn RUN'"
        )
    if request.is_nothing:
        raise InvalidForgetSetError(
            "request: must name something to forget, got nothing; an empty list "
            "of requests returns the run's state unchanged"
        )
    if request.is_held_out:
        return request
    if request.about_graph:
        return _resolve_on_graph(request, data)
    if request.is_resolved and _VALIDATED.get(data) == _validation_key(request):
        return request
    resolved = _resolve_uncached(request, data)
    _VALIDATED[data] = _validation_key(resolved)
    return resolved


def _validation_key(request: "ForgetRequest") -> tuple[object, ...]:
    """The fields on which the validation of a resolved request depends."""
    return (
        request.kind,
        request.peers,
        request.items,
        request.normalization,
        request.coalesced,
    )


def _resolve_uncached(request: "ForgetRequest", data: PeerData) -> "ForgetRequest":
    """Do the work of ``resolve``, without its cache."""
    kind = request.row_kind
    request._reject_named_owners()
    for peer in request.peers:
        data.check_peer(peer)
    resolved = request if request.is_resolved else _select_forget_set(request, data)
    if not request.peers:
        resolved = with_peer_order(resolved, data)
    for peer, rows in zip(resolved.peers, resolved.items, strict=False):
        _check_still_retained(data, peer, rows)
    size = resolved.size(data)
    if size == 0:
        raise InvalidForgetSetError(
            "peers: must still hold something to forget, got peer "
            f"{request.requester} with no samples left; its data are forgotten "
            "already, or it never had any"
        )
    if size == int(data.keep.sum()):
        raise InvalidForgetSetError(
            f"request: must leave some data in the network, got all {size} "
            "samples; there would be nothing to train on"
        )
    # A coalesced request may include one for a whole peer.
    is_of_one_peer = kind == "samples" and not resolved.coalesced
    takes_all = is_of_one_peer and size == data.retained[resolved.requester]
    if takes_all and request.normalization == "local_mean":  # a mean over no samples
        if request.selection == "poisoned":  # the user did not choose these samples
            return replace(resolved, kind="peer", items=())
        raise InvalidForgetSetError(
            f"items: must leave peer {request.requester} at least one sample under "
            f"normalization 'local_mean', got all {size}; use kind 'peer' "
            "(ForgetRequest.whole_peer)"
        )
    return resolved


def _resolve_on_graph(request: "ForgetRequest", data: PeerData) -> "ForgetRequest":
    """Look up or check the owners of the nodes, and mark those in the test set."""
    owner = request._node_owner(data)
    data.check_peer(request.requester)
    owned = with_owners(request, owner)
    for peer in owned.peers:
        data.check_peer(peer)
    tests = np.flatnonzero(data.test_owners != REMOVED)
    return replace(owned, test_items=tuple(tests[request._deletes(data.test)].tolist()))


def _is_of_another_order(request: "ForgetRequest", data: PeerData) -> bool:
    """Return whether the data have the peers of ``peer_order`` in other places."""
    order, names = request.peer_order, data.peer_names or ()
    if order == names[: len(order)] or request.names:
        return False
    is_known = all(peer < len(order) for peer in request.peers)
    return is_known and len(set(order) & set(names)) == len(order)


def _in_order_of(request: "ForgetRequest", data: PeerData) -> "ForgetRequest":
    """Return the request with the indices that its owners have in the data."""
    names = data.peer_names or ()
    place = {name: peer for peer, name in enumerate(names)}
    owners = [place[request.peer_order[peer]] for peer in request.peers]
    return _with_owners_replaced(request, owners, names)


def _select_forget_set(request: "ForgetRequest", data: PeerData) -> "ForgetRequest":
    """Return the request with its owners and samples looked up or drawn."""
    if request.selection == "each_peer":
        raise InvalidForgetSetError(
            "request: must be one forget set here, got each peer in turn; pass it "
            "to benchmark, or loop over ForgetRequest.whole_peer(number)"
        )
    if request.selection == "poisoned":
        return _select_poisoned(request, data)
    if request.is_whole_peers:
        for peer in request.peers:
            request.whole_peer(peer).resolve(data)
        return replace(request, items=local_indices(data, data.keep, request.peers))
    if request.kind == "samples":
        return _draw_fraction(request, data)
    return _select_class(request, data)


def _draw_fraction(request: "ForgetRequest", data: PeerData) -> "ForgetRequest":
    """Return the request for a random fraction of the owner's retained samples."""
    assert request.fraction is not None
    retained = np.flatnonzero(data.keep[data.rows(request.requester)])
    if not len(retained):
        raise InvalidForgetSetError(
            "peers: must still hold something to forget, got peer "
            f"{request.requester} with no samples left; its data are forgotten "
            "already"
        )
    count = max(1, round(request.fraction * len(retained)))
    rng = RngTree(request.seed).numpy("forget", who=request.requester)
    rows = np.sort(rng.choice(retained, size=count, replace=False))
    return replace(request, items=(tuple(rows.tolist()),))


def _select_class(request: "ForgetRequest", data: PeerData) -> "ForgetRequest":
    """Return the request for the retained samples of the class, at its owners."""
    assert request.class_id is not None
    if data.label_columns:
        raise InvalidForgetSetError(
            f"class_id: must be left out for {data.label_columns} labels per "
            f"sample, got {request.class_id}; name the samples that have this label "
            "with ForgetRequest.samples"
        )
    if request.class_id >= data.num_classes:
        if data.num_classes:
            classes = f"in 0..{data.num_classes - 1}"
        else:
            classes = "left out for a regression, which has no classes"
        remedy = "choose another"
        if data.classes is not None:
            remedy += f", or give its label: class_(label={request.class_id})"
        raise InvalidForgetSetError(
            f"class_id: must be {classes}, got {request.class_id}; {remedy}"
        )
    hit = (data.store.labels.numpy() == request.class_id) & data.keep
    holders = np.unique(data.owner[hit])
    for peer in request.peers:
        if peer not in holders:
            raise InvalidForgetSetError(
                f"peers: must hold samples of class {request.class_id}, got peer "
                f"{peer}, which has none; leave it out"
            )
    owners = request.peers or tuple(holders.tolist())
    if not owners:
        raise InvalidForgetSetError(
            f"class_id: some peer must hold the class, got {request.class_id}, which "
            "no peer has (any more); choose another"
        )
    return replace(request, peers=owners, items=local_indices(data, hit, owners))


def _select_poisoned(request: "ForgetRequest", data: PeerData) -> "ForgetRequest":
    """Return the request for the retained samples that carry a trigger."""
    planted = () if data.backdoor is None else data.backdoor.poisoned
    hit = np.isin(data.origin, planted) & data.keep
    if not hit.any():
        raise InvalidForgetSetError(
            "data: must hold samples with a backdoor trigger to forget the "
            "poisoned samples, got none; plant one with backdoored, or with "
            "[data.backdoor] in a file"
        )
    owners = tuple(np.unique(data.owner[hit]).tolist())
    coalesced: tuple[str, ...] = ()
    if len(owners) > 1:  # only a coalesced request for samples has several owners
        coalesced = tuple(f"poisoned-{owner}" for owner in owners)
    return replace(
        request,
        selection="given",
        peers=owners,
        items=local_indices(data, hit, owners),
        coalesced=coalesced,
        reason=request.reason or "backdoor",
    )


def with_peer_order(request: "ForgetRequest", data: PeerData) -> "ForgetRequest":
    """Return a request that still finds its owners after the data are reordered."""
    return replace(request, peer_order=data.peer_names or ())


def with_owners_named(request: "ForgetRequest") -> "ForgetRequest":
    """Return a request that has a ``peer_order`` with names in place of indices."""
    names = [request.peer_order[peer] for peer in request.peers]
    return _with_owners_replaced(request, names, ())


def _with_owners_replaced(
    request: "ForgetRequest", owners: Sequence[Any], order: tuple[str, ...]
) -> "ForgetRequest":
    """Replace each owner by its entry in ``owners``, and sort them with their items."""
    places = sorted(range(len(owners)), key=owners.__getitem__)
    items = request.items and tuple(request.items[k] for k in places)
    return replace(request, peers=tuple(sorted(owners)), items=items, peer_order=order)


def local_indices(
    data: PeerData, chosen: NDArray[np.bool_], owners: Iterable[int]
) -> tuple[tuple[int, ...], ...]:
    """Return each owner's local indices of the samples in a mask over the store."""
    return tuple(tuple(np.flatnonzero(chosen[data.rows(i)]).tolist()) for i in owners)


def check_index_range(data: PeerData, peer: int, rows: tuple[int, ...]) -> None:
    """Reject indices that are out of range for a peer."""
    size = int(data.sizes[peer])
    for row in (rows[0], rows[-1]):
        if not 0 <= row < size:
            raise InvalidForgetSetError(
                f"index {row} out of range for peer {peer} (has {size} samples); "
                f"use 0..{size - 1}"
            )


def _check_still_retained(data: PeerData, peer: int, rows: tuple[int, ...]) -> None:
    """Reject indices that are out of range or already forgotten."""
    check_index_range(data, peer, rows)
    kept = data.keep[data.rows(peer)][np.asarray(rows)]
    if not kept.all():
        raise InvalidForgetSetError(
            f"indices: must be samples that are still there, got "
            f"{rows[int(np.argmin(kept))]} of peer {peer}, which is forgotten "
            "already; leave it out"
        )
