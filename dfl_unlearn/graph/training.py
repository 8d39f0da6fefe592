"""Reproducible training of a single GNN, and the identity of its unlearning attempts.

Noise shared by two releases protects nothing, because their difference cancels it. The
key of an attempt's noise therefore covers everything its releases depend on except the
data: neighbouring datasets that differ only in the forget set get the same noise.
Repeating an attempt gives the same release.
"""

import json
import logging
import math
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, is_dataclass, replace
from hashlib import sha256
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.progress import phase
from dfl_unlearn.accounting.ledger.entries import Attempt
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.engine.blas_threads import limited_threads
from dfl_unlearn.engine.rejected_attempts import Refusals
from dfl_unlearn.errors import InvalidForgetSetError, UnsupportedModelError
from dfl_unlearn.graph.data import GraphData, Mask, node_indices
from dfl_unlearn.graph.networks.logistic import Logistic
from dfl_unlearn.graph.networks.models import (
    Backbone,
    Gat,
    GraphModel,
    Sgc,
    named_backbone,
)
from dfl_unlearn.graph.networks.ridge import Ridge
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.single_model.interface import LocalTask
from dfl_unlearn.unlearning.single_model.optimizers import LocalOptimizer
from dfl_unlearn.unlearning.single_model.train_from_scratch import TrainingRecipe
from dfl_unlearn.unlearning.single_model.train_from_scratch import train as train_model
from dfl_unlearn.unlearning.single_model.workspace import LocalWork

Recipe = TrainingRecipe | Ridge | Logistic

_RISE = 0.1  # nats; dropout and small batches change the loss by less
_LOG = logging.getLogger(__name__)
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

    request: ResolvedRequest
    settings: str
    hidden: bool

    @property
    def request_id(self) -> str:
        """The request's id."""
        return self.request.request_id


def assign_request_id(
    trained: TrainedGraph, request: ResolvedRequest
) -> ResolvedRequest:
    """Return the request with an id that is unique in the GNN's history.

    A request without an id gets ``r0``, ``r1``, … by the number of earlier requests.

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
            "request_id: must be new for another request, got "
            f"{validate.safe_repr(name)}, which an earlier request to this model has; "
            "leave it out or choose another"
        )
    return request


def describe_method(name: str, method: object, budget: object) -> str:
    """Return a method's name, hyperparameters and budget as one string."""
    fields = asdict(method) if is_dataclass(method) else vars(method)  # type: ignore[arg-type]
    return _stable_json(name, repr(method), fields, repr(budget))


def attempt_identity(
    trained: TrainedGraph, request: ResolvedRequest, how: str
) -> Attempt:
    """Return the identity shared by all releases of an attempt.

    ``how`` comes from ``describe_method``. The attempt's key begins with a digest of
    the request alone. Data removed since the last guarantee still affect the
    parameters, and spend budget again.
    """
    asked = _request_key(request)
    graph, model = trained.graph, trained.model
    masks = (graph.alive, graph.train, graph.val, graph.test)
    origin = [
        [graph.name, graph.source, graph.n, graph.num_features, graph.num_classes],
        [np.packbits(mask).tobytes().hex() for mask in masks],
        [repr(model.backbone), model.l2, str(trained.params.dtype)],
        [repr(trained.recipe), trained.rng.seed],
        [(p.request_id, _request_key(p.request), p.settings) for p in trained.carried],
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


def rejected_item_ids(request: ResolvedRequest, n: int) -> Numbers:
    """Return ids for the data of a rejected request on n nodes, for ``Refusals``.

    Only what the request names is encoded, because a node's edges are not public. The
    ids are negative, so they cannot collide with the sample indices of peers.
    """
    nodes, features, edges = _requested_items(request)
    return _graph_item_ids(
        n, nodes=nodes, features=features, edges=edges, ends=edges.ravel()
    )


def overlapping_item_ids(request: ResolvedRequest, n: int) -> Numbers:
    """Return the rejected item ids that overlap with a request on an n-node graph.

    A node overlaps with its features and all its edges.
    """
    nodes, features, edges = _requested_items(request)
    return _graph_item_ids(
        n,
        nodes=np.concatenate([nodes, features, edges.ravel()]),
        features=np.concatenate([nodes, features]),
        edges=edges,
        ends=nodes,
    )


def _graph_item_ids(
    n: int, *, nodes: Numbers, features: Numbers, edges: Numbers, ends: Numbers
) -> Numbers:
    """Return a distinct id for each node, feature row, edge and edge endpoint."""
    pairs = edges[:, 0] * n + edges[:, 1]
    return -1 - np.concatenate([nodes, n + features, 2 * n + ends, 3 * n + pairs])


def _requested_items(request: ResolvedRequest) -> tuple[Numbers, Numbers, Numbers]:
    """Return the nodes, the nodes' features and the edges that a request names."""
    named = np.array(request.nodes, dtype=np.int64)
    edges = np.array(request.edges, dtype=np.int64).reshape(-1, 2)
    if request.kind == "node_features":
        return named[:0], named, edges
    return named, named[:0], edges


def _request_key(request: ResolvedRequest) -> tuple[Any, ...]:
    return (
        request.kind,
        request.peers,
        request.items,
        request.edges,
        request.feature_dims,
    )


def _stable_json(*parts: object) -> str:
    text = json.dumps(parts, sort_keys=True, default=repr)
    return re.sub(r" at 0x[0-9a-f]+", "", text)


def public_digest(*parts: object) -> str:
    """Return the SHA-256 of public facts, the same in every process."""
    return sha256(_stable_json(*parts).encode()).hexdigest()


@dataclass(frozen=True, kw_only=True, eq=False)
class TrainedGraph:
    """A trained GNN with its training settings and request history.

    Attributes:
        model: The GNN, on the graph that it was trained on.
        params: Its parameters, shape ``(P,)``.
        recipe: The training recipe.
        rng: Random streams of its initialization and training.
        personal: State that methods retain from training or from earlier requests.
        ledger: Privacy ledger of the releases; attempts write to forks of it.
        carried: Earlier requests, oldest first.
        refusals: Attempts rejected because of the forget set; shared by all copies.
    """

    model: GraphModel
    params: Tensor
    recipe: Recipe
    rng: RngTree
    personal: Mapping[str, Tensor] = field(default_factory=dict)
    ledger: PrivacyLedger = field(default_factory=PrivacyLedger)
    carried: tuple[CarriedRequest, ...] = ()
    refusals: Refusals = field(default_factory=Refusals)

    @property
    def graph(self) -> GraphData:
        """The graph."""
        return self.model.graph

    def accuracy(self, mask: Mask | None = None) -> float:
        """Return the accuracy on ``mask`` (None: the test nodes); NaN if empty."""
        chosen = self.graph.test if mask is None else node_indices(mask, self.graph.n)
        with torch.no_grad():
            found = self.model.logits(self.params).argmax(dim=1).numpy()
        return share_of(found == self.graph.y, chosen)


def share_of(right: Mask, chosen: Mask | NDArray[np.int64]) -> float:
    """Return the fraction of selected nodes that are correct; NaN if there are none."""
    found = right[chosen]
    return float(found.mean()) if len(found) else math.nan


def default_recipe(backbone: Backbone) -> TrainingRecipe:
    """Return 200 full-batch Adam steps at learning rate 0.01 (0.005 for a GAT)."""
    rate = 0.005 if isinstance(backbone, Gat) else 0.01
    return TrainingRecipe(
        epochs=200,
        batch_size=None,
        optimizer=LocalOptimizer(kind="adam", learning_rate=rate),
        lr_schedule="constant",
    )


@phase("training")
def train(
    graph: GraphData,
    backbone: Backbone | str = "gcn",
    *,
    recipe: Recipe | None = None,
    l2: float = 5e-4,
    seed: int | RngTree | None = None,
) -> TrainedGraph:
    """Train a GNN on a graph's training nodes.

    Args:
        graph: The graph.
        backbone: ``sgc``, ``gcn``, ``gat``, or a backbone with custom settings.
        recipe: Training recipe; None uses ``default_recipe``. A linear GNN can also be
            solved with ``Ridge()``, for exact unlearning by ``graph-editor``, or with
            ``Logistic()``, whose noise ``cgu`` and ``ceu`` use.
        l2: Weight lambda of the l2 term; ``Ridge`` and ``Logistic`` have their own.
        seed: Seed of the initialization, dropout and ``Logistic``'s noise. With None, a
            secret keys that noise and the noise of later requests, and everything else
            follows seed 0.

    Returns:
        The trained GNN.

    Raises:
        UnsupportedModelError: If a non-linear GNN is to be solved exactly.

    Example:
        >>> from dfl_unlearn.graph.datasets import load_graph
        >>> trained = train(load_graph("karate"), "sgc")
        >>> trained.accuracy() > 0.8
        True
    """
    validate.of_type(
        GraphData,
        "make it with load_graph, or from_networkx or from_pyg of graph.own",
        graph=graph,
    )
    backbone = named_backbone(backbone)
    rng = RngTree.of(seed)
    model = GraphModel(backbone, graph, l2=l2)
    recipe = default_recipe(backbone) if recipe is None else recipe
    if not isinstance(recipe, TrainingRecipe):
        if not isinstance(backbone, Sgc):
            raise UnsupportedModelError(
                f"recipe: must be a TrainingRecipe for {type(backbone).__name__}, got "
                f"{type(recipe).__name__}; only the linear GNN 'sgc' can be solved"
            )
        params, personal = recipe.solve(model, rng)
        return TrainedGraph(
            model=model, params=params, recipe=recipe, rng=rng, personal=personal
        )
    params = fit(model, model.init(rng), recipe, rng)
    return TrainedGraph(model=model, params=params, recipe=recipe, rng=rng)


def fit(
    model: GraphModel, start: Tensor, recipe: TrainingRecipe, rng: RngTree
) -> Tensor:
    """Return the parameters ``(P,)`` after training from ``start`` by a recipe.

    A warning is logged if the training loss rises.
    """
    nodes = np.flatnonzero(model.graph.train)
    rows = model.nodes(nodes)
    task = LocalTask(
        model=model,
        params=start,
        forget=None,
        retain=rows,
        forget_rows=nodes[:0],
        retain_rows=nodes,
        request=ResolvedRequest.nothing(),
        num_classes=model.graph.num_classes,
    )
    work = LocalWork(task, rng)
    with limited_threads(1):  # more threads only contend, and change the last digits
        train_model(
            work,
            work.optimizer(recipe.optimizer),
            recipe,
            rows,
            epochs=recipe.epochs,
            passes=work.epochs(recipe.epochs),
            order=lambda epoch: work.generator(round=epoch),
        )
        with torch.no_grad():
            first, last = (
                float(model.sample_losses(each, rows).mean())
                for each in (start, work.params)
            )
    if last > first + _RISE:
        _LOG.warning(
            "%s: the training loss rose from %.3g to %.3g in %d epochs; lower the "
            "learning_rate of the recipe's optimizer",
            validate.strip_control_chars(model.graph.name),
            first,
            last,
            recipe.epochs,
        )
    return work.params
