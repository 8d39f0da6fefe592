"""What an image generator draws, according to ``models.image_judge``."""

import numpy as np
import torch
from torch import Tensor

from dfl_unlearn.errors import MissingInputError, UnsupportedRequestError
from dfl_unlearn.evaluation.evaluation_view import EvaluationView
from dfl_unlearn.evaluation.metrics import measures, metrics
from dfl_unlearn.models.image_generator import ImageGenerator
from dfl_unlearn.models.image_judge import Judge


@metrics.register("forget-drawn")
@measures(set="forget", common=True, direction="retrained")
def forget_drawn(view: EvaluationView) -> Tensor:
    """Share of 200 images requested for the forgotten classes that show that class.

    Raises:
        MissingInputError: If the request removes no class entirely.
    """
    model = _generator(view, "forget-drawn")
    if not view.classes_gone:
        raise MissingInputError(
            "request: must remove a class entirely for forget-drawn, got one that "
            "leaves samples of each; use forget-loss or mia-loss-auc"
        )
    judge, classes = Judge.of(model, view.data), np.array(view.classes_gone)
    shares = [judge.drawn(params, classes) for params in view.state.params]
    return torch.tensor(shares, dtype=torch.float64)


@metrics.register("retain-frechet")
@measures(unit="", set="retain", common=True, direction="lower")
def retain_frechet(view: EvaluationView) -> Tensor:
    """Fréchet distance between 600 generated and 600 real images of the retain set."""
    judge = Judge.of(_generator(view, "retain-frechet"), view.data)
    distances = [judge.frechet(x, view.rows("retain")) for x in view.state.params]
    return torch.tensor(distances, dtype=torch.float64)


def _generator(view: EvaluationView, metric: str) -> ImageGenerator:
    if not isinstance(view.model, ImageGenerator):
        raise UnsupportedRequestError(
            f"{metric}: needs an ImageGenerator, got {view.model!r}; use accuracies "
            "for classes and mean squared errors for numbers"
        )
    return view.model
