"""A rectifier with a Lipschitz derivative, for bounds that need smoothness.

Rewind-to-delete certificates need losses with Lipschitz gradients, which ReLU does not
give. SmeLU equals ReLU outside a band around 0 and is a parabola inside it, so its
derivative is continuous and ``1/(2 beta)``-Lipschitz.

References:
    Shamir, Lin and Coviello (2020), Smooth activations and reproducibility in deep
    networks (the activation).
    Mu and Klabjan (2025), Rewind-to-Delete, appendix B.1 (beta = 0.5).
"""

import torch
from torch import Tensor, nn

from dfl_unlearn._core import validate


class SmeLU(nn.Module):
    """Smooth rectifier: 0 up to -beta, x from beta > 0 on, a parabola between them.

    ``(x + beta)^2 / (4 beta)`` where abs(x) < beta.

    Both ends are exact, not the limits of a formula. The second derivative is
    ``1/(2 beta)`` inside the band and 0 outside, also where autograd takes it.

    Example:
        >>> SmeLU(beta=0.5)(torch.tensor([-1.0, 0.0, 2.0]))
        tensor([0.0000, 0.1250, 2.0000])
    """

    def __init__(self, beta: float = 0.5) -> None:
        """Store the half-width of the band."""
        validate.number(beta=beta, above=0)
        super().__init__()
        self.beta = beta

    def forward(self, inputs: Tensor) -> Tensor:
        """Return the activation, shape and type of ``inputs``."""
        # Clamp first, so that the parabola cannot overflow outside the band.
        band = inputs.clamp(-self.beta, self.beta)
        inside = (band + self.beta).square() / (4 * self.beta)
        return torch.where(inputs.abs() < self.beta, inside, inputs.clamp(min=0.0))

    def extra_repr(self) -> str:
        """Return the parameters shown by ``repr``."""
        return f"beta={self.beta:g}"


def smelu_or_relu(smooth: bool) -> nn.Module:
    """Return ``SmeLU`` or ``ReLU``."""
    validate.of_type(bool, smooth=smooth)
    return SmeLU() if smooth else nn.ReLU()
