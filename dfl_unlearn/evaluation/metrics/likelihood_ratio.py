"""LiRA and U-LiRA as metrics; ``evaluation.lira`` describes the attacks."""

import torch
from torch import Tensor

from dfl_unlearn.evaluation.evaluation_view import EvaluationView
from dfl_unlearn.evaluation.lira import attack_method, attack_network
from dfl_unlearn.evaluation.metrics import measures, metrics


@metrics.register("lira")
@measures(set="forget", default=False, direction="retrained")
def lira(view: EvaluationView) -> Tensor:
    """LiRA AUC: likelihood-ratio membership inference with shadow models.

    Trains 16 shadow runs, shared by the original, unlearned and retrained model. The
    ideal is the retrained model's value.
    """
    return torch.from_numpy(attack_network(view, unlearned=False))


@metrics.register("u-lira")
@measures(set="forget", default=False, direction="retrained")
def u_lira(view: EvaluationView) -> Tensor:
    """U-LiRA AUC: LiRA with shadow models that unlearn by the same protocol.

    Trains and unlearns 16 shadow runs, shared by the original, unlearned and retrained
    model. The ideal is the retrained model's value.
    """
    return torch.from_numpy(attack_network(view, unlearned=True))


@metrics.register("u-lira-method")
@measures(set="forget", default=False, common=True, direction="retrained")
def u_lira_method(view: EvaluationView) -> Tensor:
    """U-LiRA AUC against the protocol: each shadow run is attacked with the others.

    It makes eight times as many decisions as ``u-lira``, all about forget samples. The
    original model's value is that of the shadows before they unlearn. The retrained
    model's is the expected value of exact unlearning, 0.5.
    """
    attack = attack_method(view)  # first, so that its shadow runs serve all worlds
    if view.world == "reference":
        return torch.full((view.n,), 0.5, dtype=torch.float64)
    if view.world == "before":
        attack = attack_method(view, unlearned=False)
    return torch.from_numpy(attack)
