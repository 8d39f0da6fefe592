"""Loss-threshold membership inference on the forget set.

The ideal value of an attack is its value on the retrained model, not 0.5: samples can
be easier or harder than test samples without ever being trained on.
"""

from collections.abc import Iterator
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core.stats import auc
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.evaluation.evaluation_view import EvaluationView
from dfl_unlearn.evaluation.metrics import measures, metrics
from dfl_unlearn.evaluation.mia_scores_and_divergences import tpr_at_fpr
from dfl_unlearn.evaluation.nonmembers import loss_attack_samples


@metrics.register("mia-loss-auc")
@measures(set="forget", common=True, direction="retrained")
def mia_loss_auc(view: EvaluationView) -> Tensor:
    """Membership inference AUC of the loss attack, forget set against test set.

    The non-members are test samples with the class distribution of the forget set,
    sampled once per request and shared by all peers and models. A forget class without
    test samples is left out; the result is NaN if none has any. The score is the
    negative loss, and the AUC is the tie-averaged Mann-Whitney statistic: 0.5 means
    indistinguishable.

    References:
        Yeom et al. (2018), Privacy risk in machine learning: analyzing the connection
        to overfitting (the loss as score).
    """
    rows = loss_attack_samples(view)
    if rows is None:
        return torch.full((view.n,), torch.nan, dtype=torch.float64)
    inside, outside = _negative_losses(view, *rows)
    return torch.from_numpy(auc(inside, outside))


@metrics.register("mia-tpr-at-1")
@measures(set="forget", common=True, direction="retrained")
def mia_tpr_at_1(view: EvaluationView) -> Tensor:
    """Membership inference TPR at 1 % FPR of the loss attack.

    0.01 means indistinguishable. False positives are counted on the non-members of
    ``mia-loss-auc``, so this is a point on its curve. Fewer than 100 cannot resolve
    that rate, and give NaN. Unlike an average such as the AUC, this reveals samples
    that are identified with certainty.

    References:
        Carlini et al. (2022) [partial], Membership inference attacks from first
        principles.
    """
    rows = loss_attack_samples(view)
    if rows is None or len(rows[1]) < 100:
        return torch.full((view.n,), torch.nan, dtype=torch.float64)
    inside, outside = _negative_losses(view, *rows)
    return torch.from_numpy(tpr_at_fpr(inside, outside, 0.01))


def _negative_losses(
    view: EvaluationView, *sides: TensorBatch
) -> Iterator[NDArray[np.float64]]:
    """Yield the negative losses of both sides, cached across attacks."""
    for side, batch in enumerate(sides):
        key = ("losses", view.cached_as, side)
        common = view.cached_as == "reference"  # retrain has the same models
        yield -view.cache.get(key, partial(view.losses, batch), common=common).numpy()
