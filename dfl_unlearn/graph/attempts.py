"""Request history of a GNN, and the identity of an unlearning attempt.

Noise shared by two releases protects nothing, because their difference cancels it. The
key of an attempt's noise therefore covers everything its releases depend on except the
data: neighbouring datasets that differ only in the forget set get the same noise.
Repeating an attempt gives the same release.
"""

import json
import re
from dataclasses import asdict, dataclass, is_dataclass, replace
from hashlib import sha256
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._base import validate
from dfl_unlearn.accounting.books.entries import Attempt
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.errors import InvalidForgetSetError

if TYPE_CHECKING:
    from dfl_unlearn.graph.training import TrainedGraph

Numbers = NDArray[np.int64]


@dataclass(frozen=True, kw_only=True)
class CarriedRequest:
    """An earlier request that was applied to a GNN.

    Attributes:
        request: The request, with its id.
        settings: The method, its hyperparameters and its budget, as one string.
        hidden: Whether the result came with a guarantee, which then limits what the
            model reveals about this and all earlier forget sets.
    """

    request: ForgetRequest
    settings: str
    hidden: bool

    @property
    def request_id(self) -> str:
        """The request's id."""
        return self.request.request_id


def named_request(trained: "TrainedGraph", request: ForgetRequest) -> ForgetRequest:
    """Return the request with an id that is unique in the GNN's history.

    A request without an id gets ``r0``, ``r1``, … by the number of earlier requests.

    Returns:
        The request with its id.

    Raises:
        InvalidForgetSetError: If a different earlier request has this id.
    """
    known = {past.request_id: past.request for past in trained.carried}
    name = request.request_id
    if not name:
        number = len(trained.carried)
        while f"r{number}" in known:
            number += 1
        return replace(request, request_id=f"r{number}")
    if known.get(name, request) != request:
        raise InvalidForgetSetError(
            f"request_id: must be new for another request, got {validate.show(name)}, "
            "which an earlier request to this model has; leave it out or choose "
            "another"
        )
    return request


def describe_method(name: str, method: object, budget: object) -> str:
    """Return a method's name, hyperparameters and budget as one string."""
    fields = asdict(method) if is_dataclass(method) else vars(method)  # type: ignore[arg-type]
    return _text(name, repr(method), fields, repr(budget))


def identify_attempt(
    trained: "TrainedGraph", request: ForgetRequest, how: str
) -> Attempt:
    """Return the identity shared by all releases of an attempt.

    ``how`` comes from ``describe_method``.

    Returns:
        The attempt. Its key begins with a digest of the request alone. Data removed
        since the last guarantee still affect the parameters, and spend budget again.
    """
    asked = _asked(request)
    graph, model = trained.graph, trained.model
    masks = (graph.alive, graph.train, graph.val, graph.test)
    origin = [
        [graph.name, graph.source, graph.n, graph.num_features, graph.num_classes],
        [np.packbits(mask).tobytes().hex() for mask in masks],
        [repr(model.backbone), model.l2, str(trained.params.dtype)],
        [repr(trained.recipe), trained.rng.seed],
        [(p.request_id, _asked(p.request), p.settings) for p in trained.carried],
    ]
    open_: list[CarriedRequest] = []
    for past in trained.carried:
        open_ = [] if past.hidden else [*open_, past]
    return Attempt(
        key=public_digest(asked)[:8]
        + public_digest(origin, request.request_id, asked, how)[:16],
        carried=tuple(dict.fromkeys(past.request_id for past in trained.carried)),
        again=tuple((f"peer:{p.request.requester}", p.request_id) for p in open_),
    )


def refused(request: ForgetRequest, n: int) -> Numbers:
    """Encode the data of a rejected request on an n-node graph, for ``Refusals``.

    Only what the request names is encoded, because a node's edges are not public.

    Returns:
        Negative ids, which cannot collide with the sample indices of peers.
    """
    nodes, features, edges = _named(request)
    return _numbers(n, nodes=nodes, features=features, edges=edges, ends=edges.ravel())


def asked(request: ForgetRequest, n: int) -> Numbers:
    """Return the ids of ``refused`` that overlap with a request on an n-node graph.

    Returns:
        The ids; a node overlaps with its features and all its edges.
    """
    nodes, features, edges = _named(request)
    return _numbers(
        n,
        nodes=np.concatenate([nodes, features, edges.ravel()]),
        features=np.concatenate([nodes, features]),
        edges=edges,
        ends=nodes,
    )


def _numbers(
    n: int, *, nodes: Numbers, features: Numbers, edges: Numbers, ends: Numbers
) -> Numbers:
    """Return a distinct id for each node, feature row, edge and edge endpoint."""
    pairs = edges[:, 0] * n + edges[:, 1]
    return -1 - np.concatenate([nodes, n + features, 2 * n + ends, 3 * n + pairs])


def _named(request: ForgetRequest) -> tuple[Numbers, Numbers, Numbers]:
    """Return the nodes, the nodes' features and the edges that a request names."""
    named = np.array(request.items[0] if request.items else (), dtype=np.int64)
    edges = np.array(request.edges, dtype=np.int64).reshape(-1, 2)
    if request.kind == "node_features":
        return named[:0], named, edges
    return named, named[:0], edges


def _asked(request: ForgetRequest) -> tuple[Any, ...]:
    return (
        request.kind,
        request.peers,
        request.items,
        request.edges,
        request.feature_dims,
    )


def _text(*parts: object) -> str:
    text = json.dumps(parts, sort_keys=True, default=repr)
    return re.sub(r" at 0x[0-9a-f]+", "", text)


def public_digest(*parts: object) -> str:
    """Return the SHA-256 of public facts, the same in every process."""
    return sha256(_text(*parts).encode()).hexdigest()
