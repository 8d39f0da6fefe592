r"""A network with one hidden layer whose nonconvex loss has proven constants.

.. math:: f(x) = h^{-1/2} \sum_{j=1}^h a_j\, \varphi(w_j \cdot x)

Only the :math:`w_j` are trained; :math:`a_j` is 1 for the first half of the units and
-1 for the second. Huber's function :math:`\varphi` is :math:`z^2/(2\beta)` for
:math:`|z| \le \beta` and :math:`|z| - \beta/2` elsewhere. The loss is logistic, with
its slope capped at C. For inputs of norm at most R and for all weights, a sample's
gradient has norm at most G and its Hessian lies between :math:`-\rho` and L:

.. math:: G = CR, \qquad \rho = \frac{CR^2}{\beta\sqrt h}, \qquad L = R^2/4 + \rho

(``docs/derivations.md`` D30).
"""

import math
from collections.abc import Mapping, Sequence
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from dfl_unlearn._core import validate
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn._core.run_size_limits import PARAMETERS, check_limit
from dfl_unlearn.errors import InvalidArgumentError, UnsupportedModelError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.modules.output_to_logits import SingleOutput
from dfl_unlearn.models.zoo import _validate_input_shape, models

_CHUNK_FLOATS = 2**16  # activations that stay in the processor's cache
_LEAST_CAP = 1e-3  # the rounding bound of D30 needs it


class _PairedUnits(nn.Module):
    """The function f. Units start in equal pairs of opposite sign, so that f = 0."""

    def __init__(self, features: int, width: int, beta: float, init_std: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(width, features))
        self.beta, self.init_std = beta, init_std

    def reset_parameters(self) -> None:
        first, second = self.weight.detach().chunk(2)
        second.copy_(nn.init.normal_(first, std=self.init_std))

    def forward(self, inputs: Tensor) -> Tensor:
        width = len(self.weight)
        ones = self.weight.new_ones(width // 2)
        signs = torch.cat([ones, -ones])
        parts = inputs.flatten(1).split(max(1, _CHUNK_FLOATS // width))
        return torch.cat([self._units(x) @ signs for x in parts]) / math.sqrt(width)

    def _units(self, inputs: Tensor) -> Tensor:
        """Return the activations, ``(B, h)``; torch's loss is Huber's function."""
        z = F.linear(inputs, self.weight)
        zero = z.new_zeros(()).expand_as(z)
        return F.smooth_l1_loss(z, zero, reduction="none", beta=self.beta)


def _slope_capped_logistic_loss(
    outputs: Tensor, labels: Tensor, *, cap: float
) -> Tensor:
    """Return the logistic loss, ``(B,)``, continued linearly from slope ``cap`` on."""
    # Only a sign, so that no label can scale the gradient beyond G.
    margin = torch.where(labels > 0, outputs, -outputs)
    knee = math.log((1 - cap) / cap)
    linear = cap * (knee - margin) - math.log1p(-cap)
    return torch.where(margin < knee, linear, -F.logsigmoid(margin))


class HuberNetwork(FlatModel):
    """The network with its capped loss; ``huber_network`` builds it."""

    def __init__(self, units: _PairedUnits, slope_cap: float, l2: float) -> None:
        """Wrap the hidden layer."""
        super().__init__(
            units, partial(_slope_capped_logistic_loss, cap=slope_cap), l2=l2
        )
        self.one_output = SingleOutput(meaning="logit", column=False)
        self._cap, self._beta, self._width = slope_cap, units.beta, len(units.weight)

    @property
    def loss_label(self) -> str:
        """Display name of the loss."""
        return "capped-logistic"

    def check_data(
        self, inputs: Tensor, num_classes: int, labels: Tensor | None = None
    ) -> None:
        """Check that the data have two classes; see ``FlatModel.check_data``."""
        if num_classes not in (1, 2):
            got = f"{num_classes} classes" if num_classes else "a regression"
            raise InvalidArgumentError(
                f"data: must have 2 classes for huber-network, got {got}; use mlp, or "
                "group the labels into two classes"
            )
        super().check_data(inputs, num_classes, labels)

    def weakly_convex_constants(self, radius: float) -> Mapping[str, Assumption]:
        """Return G, L and rho for inputs of norm at most ``radius``."""
        validate.number(radius=radius, above=0)
        rho = self._cap * radius**2 / (self._beta * math.sqrt(self._width))
        found = {
            "gradient_bound": ("gradient bound (G)", self._cap * radius, "C R"),
            "smoothness": (
                "smoothness (L)",
                radius**2 / 4 + rho + self.l2,
                "R^2/4 + rho + lambda",
            ),
            "weak_convexity": ("weak convexity (rho)", rho, "C R^2/(beta sqrt h)"),
        }
        return {
            key: Assumption(
                name=name,
                value=value,
                source="proven",
                note=f"huber-network: {formula}; R = {radius:g}",
            )
            for key, (name, value, formula) in found.items()
        }


@models.register("huber-network")
def huber_network(
    input_shape: Sequence[int],
    num_classes: int,
    *,
    width: int = 256,
    beta: float = 100.0,
    init_std: float = 800.0,
    slope_cap: float = 0.3,
    l2: float = 0.0,
) -> FlatModel:
    """One hidden layer for two classes; nonconvex, with constants that certify R2D.

    The defaults suit inputs of norm 1, full batches in float64 and a learning rate of
    8. The weights then move so little that the network learns no features: it is as
    accurate as its linearization. It has no bias; append a constant to the inputs.

    Args:
        input_shape: Shape of one input; it is flattened.
        num_classes: 2.
        width: h, the number of hidden units; even.
        beta: Half-width of the activation's quadratic part, > 0.
        init_std: Standard deviation of the initial weights, > 0.
        slope_cap: C, the largest slope of the loss, in [0.001, 1).
        l2: lambda >= 0.

    Returns:
        The model; P = features times ``width``.

    Raises:
        UnsupportedModelError: If the task does not have two classes.
        InvalidArgumentError: If ``width`` is odd.
    """
    validate.integer(num_classes=num_classes, at_least=0)
    if num_classes != 2:
        raise UnsupportedModelError(
            f"huber-network: must have 2 classes, got num_classes={num_classes}; use "
            "mlp, or group the labels into two classes"
        )
    validate.integer(width=width, at_least=2)
    if width % 2:
        raise InvalidArgumentError(
            f"width: must be even, since units start in pairs, got {width}; use "
            f"{width + 1}"
        )
    validate.number(above=0, beta=beta, init_std=init_std)
    validate.number(slope_cap=slope_cap, at_least=_LEAST_CAP, below=1)
    features = math.prod(_validate_input_shape(input_shape))
    check_limit(PARAMETERS, features * width, "model")
    units = _PairedUnits(features, width, float(beta), float(init_std))
    return HuberNetwork(units, float(slope_cap), l2)
