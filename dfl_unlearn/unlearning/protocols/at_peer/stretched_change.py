"""An owner lengthens its change until its forget accuracy meets a target.

It tries theta + t (theta' - theta) for rising t, on its own samples and with forward
passes only. It stops at the target, or before its retain accuracy loses ten points.
"""

from typing import NamedTuple

import numpy as np
from torch import Tensor

from dfl_unlearn.data.stratified_samples import stratified
from dfl_unlearn.engine.scoring.per_sample_scores import mean_scores
from dfl_unlearn.unlearning.context import ProtocolContext
from dfl_unlearn.unlearning.cost import FORWARD_COST

SUGGESTED_TARGET = 0.03
_FACTORS = (1, 1.5, 2, 3, 4, 6, 8, 12, 16)
_MOST_DAMAGE = 0.1
_MOST_SAMPLES = 1024  # of each set


class Stretch(NamedTuple):
    """An owner's model ``(P,)``, its factor t, and whether it meets the target."""

    params: Tensor
    factor: float
    reached: bool


def stretch_change(
    peers: ProtocolContext, owner: int, *, old: Tensor, new: Tensor, target: float
) -> Stretch:
    """Choose t for the change from ``old`` to ``new``, and count the passes."""
    model = peers.run.model
    data = peers.run.data
    own = data.owner == owner
    forget = stratified(data.store, own & peers.request.mask(data), _MOST_SAMPLES)
    retain = stratified(data.store, own & peers.retain.keep, _MOST_SAMPLES)

    def accuracies(params: Tensor) -> list[float]:
        peers.compute({owner: FORWARD_COST * (len(forget) + len(retain))})
        return [
            float(mean_scores(model, params[None], samples, data.num_classes)[0])
            for samples in (forget, retain)
        ]

    change = new - old
    change[model.num_parameters :] = 0  # a running variance must stay positive
    # Without a retain set this is NaN: nothing would show the damage, so t stays 1.
    least_retain = accuracies(old)[1] - _MOST_DAMAGE
    for factor in _FACTORS:
        params = new + (factor - 1) * change
        forget_accuracy, retain_accuracy = accuracies(params)
        is_harmless = retain_accuracy >= least_retain
        if is_harmless or factor == 1:
            best = Stretch(params, factor, forget_accuracy <= target)
        if best.reached or not is_harmless:
            break
    return best


def describe_stretches(stretches: list[Stretch]) -> str:
    """Return the note on the owners' factors, and on a target that was missed."""
    factors = np.unique([stretch.factor for stretch in stretches])
    span = " to ".join(dict.fromkeys(f"{factor:g}" for factor in factors[[0, -1]]))
    note = f"the change was stretched by a factor of {span}"
    if missed := sum(not stretch.reached for stretch in stretches):
        note += (
            f", and {missed} of {len(stretches)} owners missed target_forget_accuracy "
            f"(the factor is at most {_FACTORS[-1]}, and above 1 only if the owner has "
            "a retain set that keeps its accuracy)"
        )
    return note
