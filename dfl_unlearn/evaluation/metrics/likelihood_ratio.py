"""LiRA and U-LiRA on one run; see ``evaluation.lira`` for attacks on a method."""

import torch
from torch import Tensor

from dfl_unlearn.evaluation.evaluate_outcome import EvaluationView
from dfl_unlearn.evaluation.lira import attack_network
from dfl_unlearn.evaluation.metrics import measures, metrics


@metrics.register("lira")
@measures(set="forget", default=False)
def lira(view: EvaluationView) -> Tensor:
    """LiRA AUC: likelihood-ratio membership inference with shadow models.

    Trains 16 shadow runs, shared by the original, unlearned and retrained model. The
    ideal is the retrained model's value.
    """
    return torch.from_numpy(attack_network(view, unlearned=False).auc)


@metrics.register("u-lira")
@measures(set="forget", default=False)
def u_lira(view: EvaluationView) -> Tensor:
    """U-LiRA AUC: LiRA with shadow models that unlearn by the same protocol.

    Trains and unlearns 16 shadow runs, shared by the original, unlearned and retrained
    model. The ideal is the retrained model's value.
    """
    return torch.from_numpy(attack_network(view, unlearned=True).auc)
