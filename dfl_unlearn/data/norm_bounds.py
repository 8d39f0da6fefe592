"""Public bounds on feature magnitudes and sample norms."""

import math

import torch
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.errors import DataError


def check_samples_within_bounds(
    batches: dict[str, TensorBatch],
    feature_bound: float | None,
    norm_bound: float | None,
) -> None:
    """Reject samples that exceed a public bound by more than rounding error.

    ``batches`` are keyed by their name in messages; the first sets the tolerance.
    ``feature_bound`` limits absolute values, and a bound of None is not checked.
    """
    if feature_bound is not None:
        validate.number(feature_bound=feature_bound, above=0)
    if norm_bound is not None:
        validate.number(norm_bound=norm_bound, above=0)
    room = 1 + rounding_tolerance(next(iter(batches.values())).inputs)
    for name, batch in batches.items():
        if feature_bound is not None and batch.inputs.is_floating_point():
            largest = float(batch.inputs.abs().max()) if len(batch) else 0.0
            if largest > feature_bound * room:
                raise DataError(
                    f"feature_bound: must be at least every feature of the {name}, "
                    f"got {feature_bound:g} and a feature of magnitude {largest:g}; "
                    "state a larger bound or clip the features"
                )
        if norm_bound is not None:
            longest = math.sqrt(max_squared_norm(batch.inputs))
            if longest > norm_bound * room:
                raise DataError(
                    "norm_bound: must be at least the norm of every sample of the "
                    f"{name}, got {norm_bound!r} and a sample of norm {longest!r}; "
                    "state a larger bound or scale the samples"
                )


def squared_norm_bound(
    inputs: Tensor, feature_bound: float | None, norm_bound: float | None
) -> float | None:
    """Return a public bound on the squared norm of every sample, or None.

    The bound follows from ``feature_bound``, from ``norm_bound`` or, for uint8 images,
    from the dtype.
    """
    width = math.prod(inputs.shape[1:])
    room = (1 + rounding_tolerance(inputs)) ** 2
    squares = []
    if inputs.dtype == torch.uint8:
        squares.append(float(width))
    elif feature_bound is not None:
        squares.append(width * feature_bound**2 * room)
    if norm_bound is not None:
        squares.append(norm_bound**2 * room)
    return min(squares, default=None)


def rounding_tolerance(inputs: Tensor) -> float:
    """Return the relative amount by which rounding may make a sample exceed a bound."""
    if not inputs.is_floating_point():
        return 0.0
    return (math.prod(inputs.shape[1:]) + 8) * torch.finfo(inputs.dtype).eps


def max_squared_norm(inputs: Tensor) -> float:
    """Return the largest squared sample norm after conversion to floats; 0 if empty."""
    largest = 0.0
    rows = max(16, 2**17 // max(1, inputs[:1].numel()))  # stays in the cache
    for part in inputs.split(rows) if len(inputs) else ():
        x = as_float_inputs(part, torch.float64).reshape(len(part), -1)
        largest = max(largest, float(x.square().sum(1).max()))
    return largest
