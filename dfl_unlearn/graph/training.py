"""Reproducible training of a single GNN from scratch."""

import logging
import math
from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._base import validate
from dfl_unlearn.accounting.ledger import PrivacyLedger
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.folder.refusals import Refusals
from dfl_unlearn.engine.threads import limited_threads
from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.graph.attempts import CarriedRequest
from dfl_unlearn.graph.data import GraphData, Mask, node_numbers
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
from dfl_unlearn.unlearning.one_model.local import LocalTask
from dfl_unlearn.unlearning.one_model.optimizers import LocalOptimizer
from dfl_unlearn.unlearning.one_model.training import TrainingRecipe
from dfl_unlearn.unlearning.one_model.training import train as go_through
from dfl_unlearn.unlearning.one_model.work import LocalWork

Recipe = TrainingRecipe | Ridge | Logistic

_RISE = 0.1  # nats; dropout and small batches change the loss by less
_LOG = logging.getLogger(__name__)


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
        """Return the fraction of nodes classified correctly.

        Args:
            mask: The nodes to evaluate; None uses the test nodes.

        Returns:
            In [0, 1]; NaN where there is no such node.
        """
        chosen = self.graph.test if mask is None else node_numbers(mask, self.graph.n)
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


def train(
    graph: GraphData,
    backbone: Backbone | str = "gcn",
    *,
    recipe: Recipe | None = None,
    l2: float = 5e-4,
    seed: int | RngTree = 0,
) -> TrainedGraph:
    """Train a GNN on a graph's training nodes.

    Args:
        graph: The graph.
        backbone: ``sgc``, ``gcn``, ``gat``, or a backbone with custom settings.
        recipe: Training recipe; None uses ``default_recipe``. A linear GNN can also be
            solved with ``Ridge()``, for exact unlearning by ``graph-editor``, or with
            ``Logistic()``, whose noise ``cgu`` and ``ceu`` use.
        l2: Weight lambda of the l2 term; ``Ridge`` and ``Logistic`` have their own.
        seed: Seed of the initialization, dropout and ``Logistic``'s noise. Models
            trained here with one seed share that noise, so release only one of them.
            ``graph.forget`` gives each model that it creates fresh noise.

    Returns:
        The trained GNN.

    Raises:
        UnsupportedModelError: If a non-linear GNN is to be solved exactly.

    Example:
        >>> from dfl_unlearn.graph.sources import load_graph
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
    rng = seed if isinstance(seed, RngTree) else RngTree(seed)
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
    """Return the parameters after a recipe's epochs on the training nodes.

    A warning is logged if the training loss rises.

    Args:
        model: The GNN on its graph.
        start: Initial parameters, shape ``(P,)``.
        recipe: The training recipe.
        rng: Random streams of batches and dropout.

    Returns:
        Shape ``(P,)``.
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
        request=ForgetRequest.nothing(),
        num_classes=model.graph.num_classes,
    )
    work = LocalWork(task, rng)
    with limited_threads(1):  # more threads only contend, and change the last digits
        go_through(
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
            validate.clean(model.graph.name),
            first,
            last,
            recipe.epochs,
        )
    return work.params
