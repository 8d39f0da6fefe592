"""Merging of forget requests, so that one correction and one release cover them all."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from dfl_unlearn._core import validate
from dfl_unlearn.data.forget import ForgetRequest, ResolvedRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.resolve_request import local_indices, looked_up
from dfl_unlearn.errors import InvalidForgetSetError, UnsupportedRequestError
from dfl_unlearn.topology.graph import Topology


def coalesce(
    requests: Sequence[ForgetRequest], data: PeerData, topology: Topology | None = None
) -> ResolvedRequest:
    """Merge several requests into one, to be corrected and released once.

    All requests are resolved against the same data, and the result forgets the union of
    their samples. A whole-peer request contributes all samples that the peer still
    holds.

    There must be at least one request; they may have any owners and kinds. The owners
    have the names of ``topology``, or else those of the data.

    Returns:
        A resolved request of kind ``samples`` without an id. Its ``coalesced`` lists
        each request's id, or its position (1, 2, ...) if it has none. It is
        ``adaptive`` if any request is, and lists each reason once.
    """
    if not requests:
        raise InvalidForgetSetError(
            "requests: must be at least one to be coalesced, got none"
        )
    for one in requests:
        one.require_undated("to coalesce requests")
        if one.about_graph:
            raise UnsupportedRequestError(
                f"requests: must be about samples to be coalesced, got {one!r}; name "
                "the nodes of all owners in one ForgetRequest.graph, without a peer"
            )
        if one.leaves:
            raise InvalidForgetSetError(
                "requests: must not change the topology to be coalesced, got "
                f"{one!r}; send that one separately"
            )
    meanings = {one.normalization for one in requests}
    if len(meanings) > 1:
        raise InvalidForgetSetError(
            "requests: must have one normalization to be coalesced, got "
            f"{' and '.join(sorted(meanings))}, which define different retrained "
            "models; send them one after the other"
        )
    names = [one.request_id or str(at + 1) for at, one in enumerate(requests)]
    if len(set(names)) < len(names):
        raise InvalidForgetSetError(
            f"request_id: must be unique, got {validate.safe_repr(names)}; leave it "
            "out or choose others"
        )
    chosen = np.zeros(len(data.store), dtype=np.bool_)
    found = [looked_up(one, data, topology) for one in requests]
    tests = tuple(sorted({item for one in found for item in one.test_items}))
    for one in found:
        if not (one.is_nothing and one.test_items):
            chosen |= one.resolve(data).mask(data)
    if not chosen.any():
        return replace(found[0], test_items=tests, request_id="")
    owners = tuple(np.unique(data.owner[chosen]).tolist())
    return ResolvedRequest(
        kind="samples",
        peers=owners,
        items=local_indices(data, chosen, owners),
        normalization=requests[0].normalization,
        adaptive=any(one.adaptive for one in requests),
        reason="; ".join(dict.fromkeys(one.reason for one in requests if one.reason)),
        coalesced=tuple(names),
        test_items=tests,
    ).resolve(data, topology)
