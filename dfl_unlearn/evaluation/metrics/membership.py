"""Can an observer of a peer's model tell that the forgotten rows were trained on?

The target of a membership attack is the value it has on the retrained network, not
one half: rows may be easier or harder than test rows without ever being trained on.
"""

from collections.abc import Iterator
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._base.stats import auc
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.evaluation.attacks import tpr_at_fpr
from dfl_unlearn.evaluation.metrics import measures, metrics
from dfl_unlearn.evaluation.nonmembers import compared_rows, matched_rows
from dfl_unlearn.evaluation.view import EvaluationView


@metrics.register("mia-loss-auc")
@measures(set="forget", common=True)
def mia_loss_auc(view: EvaluationView) -> Tensor:
    """How well a low loss tells forgotten rows from test rows.

    Members are the forgotten rows, the others test rows with the same mix of classes,
    drawn once per request and equal for all peers and worlds; a forgotten class without
    test rows is left out. The score is minus the loss; the area under the ROC curve is
    the tie-averaged Mann-Whitney statistic: 0.5 means indistinguishable.

    Args:
        view: The network in one world.

    Returns:
        One area per peer, shape ``(N,)``; NaN where no forgotten class has test rows.

    References:
        Yeom et al. (2018), Privacy risk in machine learning: analyzing the connection
        to overfitting (the loss as score).
    """
    rows = compared_rows(view)
    if rows is None:
        return torch.full((view.n,), torch.nan, dtype=torch.float64)
    inside, outside = _scores(view, *rows, matched=view.data.num_classes > 0)
    return torch.from_numpy(auc(inside, outside))


@metrics.register("mia-tpr-at-1")
@measures(set="forget", common=True)
def mia_tpr_at_1(view: EvaluationView) -> Tensor:
    """Share of forgotten rows found by a low loss at 1 % false alarms.

    False alarms are counted on test rows with the same mix of classes, as many times
    the forgotten rows as there are; fewer than 100 of them allow none. An average such
    as an area hides rows that are certain to be found.

    Args:
        view: The network in one world.

    Returns:
        One share per peer, shape ``(N,)``; 0.01 means indistinguishable.

    References:
        Carlini et al. (2022), Membership inference attacks from first principles.
    """
    rows = matched_rows(view)
    inside, outside = _scores(view, rows.members, rows.others, matched=True)
    return torch.from_numpy(tpr_at_fpr(inside, outside, 0.01))


def _scores(
    view: EvaluationView, *sides: TensorBatch, matched: bool
) -> Iterator[NDArray[np.float64]]:
    """Yield minus the losses of both sides; attacks on the same rows share them."""
    for side, batch in enumerate(sides):
        key = ("losses", view.world, matched, side)
        yield -view.cache.get(key, partial(view.losses, batch)).numpy()
