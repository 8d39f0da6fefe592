"""Proven privacy loss of the forget set towards the peers, from training messages.

These metrics describe training, so they apply to the original model (``before``). They
are upper bounds at delta = 1e-5, and infinite where none is proven, as after training
without noise. ``pairwise_epsilon`` names the bound and what it assumes.
"""

import numpy as np
import torch
from torch import Tensor

from dfl_unlearn._core.roster import Position
from dfl_unlearn._core.stats import round_up
from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.evaluation.evaluation_view import EvaluationView
from dfl_unlearn.evaluation.metrics import measures, metrics
from dfl_unlearn.tracing.pairwise_privacy import PairwiseLoss

_DIGITS = 4  # tables print as many, and must not round a bound down


@metrics.register("pairwise-epsilon")
@measures(unit="", worlds=("before",), default=False, network="max", common=True)
def pairwise_epsilon_per_peer(view: EvaluationView) -> Tensor:
    """Proven ε of the forget set towards each peer that kept all training messages.

    An owner's entry is the ε of the messages that it sent. The network's value is the
    largest, which holds against any observer.
    """
    loss = _loss_of(view)
    found = {row.observer: row.epsilon for row in loss.rows()}
    each = (found.get(peer, loss.local_epsilon) for peer in range(len(loss.hops)))
    values = torch.tensor([round_up(one, _DIGITS) for one in each], dtype=torch.float64)
    return values if view.peer is None else values[view.peer : view.peer + 1]


@metrics.register("farthest-epsilon")
@measures(unit="", worlds=("before",), default=False, common=True)
def farthest_epsilon(view: EvaluationView) -> Tensor:
    """Largest ``pairwise-epsilon`` among the peers farthest from the forget set."""
    loss = _loss_of(view)
    farthest = np.flatnonzero((loss.hops == loss.hops.max()) & (loss.hops > 0))
    found = (row.epsilon for row in loss.rows(map(Position, farthest)))
    largest = max(found, default=loss.local_epsilon)
    return torch.tensor(round_up(largest, _DIGITS), dtype=torch.float64)


def _loss_of(view: EvaluationView) -> PairwiseLoss:
    if view.request.is_nothing or view.request.is_held_out:
        raise MissingInputError(
            "request: must name samples, whose privacy loss is bounded, got an empty "
            "request; leave pairwise-epsilon and farthest-epsilon out"
        )
    return PairwiseLoss.of(view.outcome.run, view.request)
