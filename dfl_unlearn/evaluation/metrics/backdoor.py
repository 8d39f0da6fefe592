"""Backdoor attack success rate."""

import torch
from torch import Tensor

from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.scored_backdoor import (
    ambiguous_backdoor_note,
    with_scored_backdoor,
)
from dfl_unlearn.engine.scoring.inference import predicted_classes
from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.evaluation.evaluation_view import EvaluationView
from dfl_unlearn.evaluation.metrics import measures, metrics
from dfl_unlearn.evaluation.nonmembers import subsample_evenly


@metrics.register("attack-success")
@measures(set="test", common=True, direction="retrained")
def attack_success(view: EvaluationView) -> Tensor:
    """Attack success rate: fraction of triggered test images given the target class.

    Test samples of the target class are excluded; more than 2,000 others are subsampled
    evenly. The ideal is the retrained model's value, which need not be 0. Of several
    backdoors, it scores the one whose samples the request removes.

    Raises:
        MissingInputError: If the data have no backdoor or no suitable test samples, or
            the request singles out none of several backdoors.
    """
    forgotten = view.request.mask(view.data)
    if note := ambiguous_backdoor_note(view.data, forgotten):
        raise MissingInputError(
            f"request: must single out one backdoor for attack-success. {note}"
        )
    data = with_scored_backdoor(view.data, forgotten)
    backdoor = data.backdoor
    if backdoor is None:
        raise MissingInputError(
            "data: must have a backdoor for attack-success, got none; plant one with "
            "data.poison.backdoored"
        )
    ready = data.triggered  # precomputed features, which cannot take a trigger
    tests = view.rows("test") if ready is None else ready
    index = torch.nonzero(tests.labels != backdoor.target)[:, 0]
    if len(index) == 0:
        raise MissingInputError(
            "test: must have samples of classes other than the backdoor's target "
            f"{backdoor.target}, got none; add such test samples to the data"
        )
    tried = subsample_evenly(TensorBatch(tests.inputs[index], tests.labels[index]))
    if ready is None:
        tried = TensorBatch(backdoor.trigger.apply(tried.inputs), tried.labels)

    def share() -> Tensor:
        found = [predicted_classes(logits) for _, logits in view.predictions(tried)]
        return (torch.cat(found, dim=1) == backdoor.target).double().mean(dim=1)

    key = ("attack success", view.cached_as, backdoor.trigger, backdoor.target)
    return view.cache.get(key, share, common=view.cached_as == "reference").clone()
