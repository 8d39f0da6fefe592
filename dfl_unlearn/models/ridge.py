"""A least-squares head, whose training and unlearning have a closed form."""

from collections.abc import Sequence
from math import prod

from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.losses import KnownLoss, Loss
from dfl_unlearn.models.zoo import _mlp_module, head, models

_MOST_FEATURES = 8192  # the sums then take 268 MB


class RidgeHead(FlatModel):
    """A linear layer under the squared error; classes are fitted as one-hot vectors."""

    cpu_only = "ridge-head"

    @property
    def convex(self) -> bool:
        """True: the loss is a quadratic in the parameters."""
        return True

    @property
    def loss_label(self) -> str:
        """Display name of the loss."""
        return "squared-error"


@models.register("ridge-head")
def ridge_head(
    input_shape: Sequence[int], num_classes: int, *, l2: float = 1e-4
) -> FlatModel:
    """Least-squares head for frozen features; convex, and unlearned exactly.

    ``simulate`` trains it in closed form from one all-reduce (``LeastSquares``), and
    ``one-shot-newton`` removes any forget set with a result bitwise identical to
    retraining. Like ``head`` it has no bias, since the features of
    ``PeerData.with_features`` end in a constant. Its outputs are scores, not calibrated
    logits.

    Args:
        input_shape: Shape of one input; it is flattened.
        num_classes: 0 for a regression, else >= 2.
        l2: lambda > 0. Choose it without looking at the peers' samples. A model
            that is given by name, without ``l2``, has 1e-6 on ``random-conv`` features,
            which was tuned on Fashion-MNIST and CIFAR-10; ``zoo.build`` keeps 1e-4.

    Returns:
        The model; P = features times classes, or features for a regression.

    Raises:
        UnsupportedModelError: If there are more than 8,192 features.
    """
    validate.number(l2=l2, above=0, why="the least-squares solution must be unique")
    outputs, _ = head(num_classes)
    module = _mlp_module(input_shape, (), outputs, bias=False)
    if prod(input_shape) > _MOST_FEATURES:
        raise UnsupportedModelError(
            f"input_shape: must have at most {_MOST_FEATURES} features for ridge-head, "
            f"got {prod(input_shape)}; use data.with_features(...), or the model head"
        )
    loss: KnownLoss | Loss = _one_hot_squared_error if num_classes else "squared-error"
    return RidgeHead(module, loss, l2=l2, zero_start=True)


def extractor_defaults(model: str, data: object) -> dict[str, float]:
    """Return the defaults that the data's extractor supplies for a registered model."""
    l2 = getattr(getattr(data, "transform", None), "ridge_l2", None)
    return {"l2": l2} if model == "ridge-head" and l2 is not None else {}


def _one_hot_squared_error(outputs: Tensor, labels: Tensor) -> Tensor:
    """Return half the squared distance to each label's one-hot vector, ``(B,)``."""
    own = outputs.gather(1, labels[:, None])[:, 0]
    return (outputs.square().sum(1) + 1) / 2 - own
