r"""Floating-point error of the two training runs that rewinding compares.

A gradient step in floating point equals the exact one plus an error of at most

.. math:: \gamma\,[(d + 8)\,\eta L r + (k + 8)\,\eta G + (w + 4)\, r]

under the standard rounding model, for a linear layer with a known loss: logits are sums
of d terms, whose error the curvature carries into the gradient; the gradient is a sum
over k samples; and the state, of norm at most r, is mixed from w terms and stored. Here
gamma is half the machine epsilon. The rewound and the retrained model both incur this
error in every step, and later steps propagate it like the influence of the forget set.
The same bound holds for ``huber-network``, with its number of parameters as d, with 32
added to k, and with the gradient of the decay added to G (``docs/derivations.md`` D30).
If the checkpoint is reconstructed, inverting the steps amplifies their errors as well.

The bound uses only public values (r is the norm that T steps of length eta G can reach
from the initial parameters), so noise may be calibrated to it. It is added to the
sensitivity for every dtype, and listed if it exceeds ``NEGLIGIBLE`` times that.
Above ``ROUNDING_SHARE`` times the sensitivity the certificate is heuristic even though
the noise covers the error, because the bound then reflects arithmetic more than data.
"""

import math
from dataclasses import dataclass
from functools import partial

import torch

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.accounting.bounds.rewind_sensitivity import (
    Regime,
    trajectory_sensitivity,
)
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.huber_network import HuberNetwork

ROUNDING_SHARE = 0.01
"""Fraction of the sensitivity above which rounding makes a certificate heuristic."""

NEGLIGIBLE = 1e-9
"""Fraction of the sensitivity below which rounding is added but not listed."""

_MARGIN = 1.01  # room in the parameter norm for the rounding errors themselves


@dataclass(frozen=True, kw_only=True)
class RoundingBound:
    """Bound on the effect of rounding on a release.

    Attributes:
        distance: Bound on the rounding distance between the rewound and the retrained
            model (or stack of models); may be infinite.
        ulp: Bound on an ulp of a released parameter.
        proven: Whether the bound is derived for this kind of model and this run.
    """

    distance: float
    ulp: float
    proven: bool

    def add_to_sensitivity(self, sensitivity: float) -> tuple[float, list[Assumption]]:
        """Return the sensitivity including rounding, and its assumptions."""
        if self.distance <= NEGLIGIBLE * sensitivity:
            return sensitivity + self.distance, []
        held = self.distance <= ROUNDING_SHARE * sensitivity
        finite = math.isfinite(self.distance)
        return sensitivity + (self.distance if finite else 0.0), [
            Assumption(
                name="rounding of training",
                value=self.distance if finite else "no bound",
                source="proven" if self.proven or not held else "assumed",
                state="held" if held else "violated",
                note="accumulated over every step of both training runs"
                + ("" if self.proven else ", counted as for a linear model")
                + ("; the noise covers it" if finite else "; no noise covers it")
                + (
                    ""
                    if held
                    else f"; above {ROUNDING_SHARE:.0%} of the forget set's "
                    "sensitivity: train with dtype='float64', rewind less, or "
                    "rewind all of training (rewind=1)"
                ),
            )
        ]

    def noise_floor_assumptions(self, noise_std: float) -> list[Assumption]:
        """Return a violated assumption if the noise is below the parameters' ulp."""
        if noise_std >= self.ulp:
            return []
        return [
            Assumption(
                name="noise above rounding",
                value=noise_std,
                source="proven",
                state="violated",
                note=f"parameters may have an ulp of {self.ulp:.3g}, and smaller noise "
                "has no effect; rewind less, or use a smaller epsilon",
            )
        ]


def training_rounding_bound(
    *,
    model: FlatModel,
    dtype: torch.dtype,
    start_norm: float,
    steps: int,
    learning_rate: float,
    smoothness: float,
    gradient_bound: float,
    rows: int,
    decay: float,
    clipped: bool,
    regime: Regime,
    strong_convexity: float = 0.0,
    weak_convexity: float | None = None,
    peers: int = 1,
    mixed: int = 0,
    inverted_steps: int = 0,
    start_error: float = 0.0,
) -> RoundingBound:
    """Bound the rounding error of a rewound and a retrained model.

    ``mixed`` is the largest number of models averaged in one mixing; 0 without mixing.
    A reconstructed checkpoint has ``inverted_steps`` and a ``start_error``.
    """
    epsilon = float(torch.finfo(dtype).eps)
    start = start_norm + start_error
    radius = _MARGIN * _param_norm_bound(
        start, steps, learning_rate, gradient_bound, decay
    )
    structure = model.structure
    width = model.size
    if structure is not None:
        width = max(sum(layer.weight.shape) + 1 for layer in structure.layers)
    huber = isinstance(model, HuberNetwork)
    summed = rows + (model.size if clipped else 0) + (32 if huber else 0)
    longest = max(width, summed, mixed) + 8
    # Autograd adds the gradients of the network's chunks to that of the l2 term.
    summands = gradient_bound + (decay * radius if huber and decay else 0.0)
    each = math.inf  # twice the error of one step
    if longest * epsilon < 1:  # gamma_k = k u / (1 - k u), u half an epsilon
        each = (epsilon / (1 - longest * epsilon / 2)) * (
            (width + 8) * learning_rate * smoothness * radius
            + (summed + 8) * learning_rate * summands
            + (mixed + 4) * radius
        )
    # An inverted step has two errors too: that of training and that of its residual.
    inverted = each * _inversion_growth(inverted_steps, learning_rate * smoothness)
    distance = math.inf
    proven = huber or (model.convex and structure is not None)
    if math.isfinite(each) and math.isfinite(inverted):
        propagated = partial(
            trajectory_sensitivity,
            steps=steps,
            learning_rate=learning_rate,
            smoothness=smoothness,
            gradient_bound=math.sqrt(peers) * each / learning_rate,
            samples=2,
            regime=regime,
            strong_convexity=strong_convexity,
            weak_convexity=weak_convexity,
        )
        # Both runs are perturbed: use the bound for forgetting half the samples with
        # that gradient.
        distance = propagated(rewind_steps=0, forget=1) + propagated(
            rewind_steps=inverted_steps, forget=0, start_error=inverted
        )
        slope = gradient_bound + each / (2 * learning_rate)
        reach = _param_norm_bound(start + inverted, steps, learning_rate, slope, decay)
        proven = proven and reach <= radius
    return RoundingBound(distance=distance, ulp=epsilon * radius, proven=proven)


def _inversion_growth(steps: int, curvature: float) -> float:
    """Return the sum of (1 - eta L)^-i over i = 1 .. ``steps``, for eta L given.

    Steps with eta L >= 1 are inverted only if L is an estimate; nothing is added then.
    """
    if curvature >= 1:
        return 0.0
    if curvature == 0:
        return float(steps)
    log = -steps * math.log1p(-curvature)
    return math.expm1(log) / curvature if log < 700 else math.inf


def _param_norm_bound(
    start: float, steps: int, rate: float, gradient_bound: float, decay: float
) -> float:
    """Bound the parameter norm in exact arithmetic."""
    kept = abs(1 - rate * decay)
    if kept > 1:
        log = steps * math.log(kept)
        grown = math.exp(log) if log < 700 else math.inf
        return grown * (start + steps * rate * gradient_bound)
    pushes = steps if kept == 1 else min(steps, 1 / (1 - kept))
    return start + pushes * rate * gradient_bound
