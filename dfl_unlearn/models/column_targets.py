"""Targets that were given as a column ``(n, 1)``, for a user's loss and metric.

The data store them flat. Each function gets the column back, unless it was written for
flat targets. A trial on synthetic batches decides, so the choice depends on no peer's
samples.
"""

import copy
import logging
import math
import warnings
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.models.flat import FlatModel, LabelledSamples
from dfl_unlearn.models.losses import Loss
from dfl_unlearn.models.modules.dry_run import check_shapes
from dfl_unlearn.models.modules.loss_probe import probe_batches
from dfl_unlearn.rng import RngTree

_log = logging.getLogger(__name__)


def with_column_targets[Model](model: Model, functions: Collection[str]) -> Model:
    """Return a copy whose ``functions`` (``loss``, ``metric``) get a column."""
    if not isinstance(model, FlatModel) or not _user_functions(model):
        return model
    shaped = copy.copy(model)
    shaped.column_targets = tuple(functions)
    if model._loss is not None:
        shaped._loss = copy.copy(model._loss)
        shaped._loss.column = "loss" in functions
    return cast(Model, shaped)


def with_target_shapes[Model](
    model: Model, samples: LabelledSamples, num_classes: int, *, column: bool
) -> Model:
    """Choose the shapes for a model that has none; ``column`` is the one given."""
    if not isinstance(model, FlatModel) or model.column_targets is not None:
        return model
    functions = _user_functions(model)
    if not functions or samples.labels.ndim > 1:
        return model
    with torch.no_grad(), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        warnings.filterwarnings("error", "Using a target size")  # torch broadcasts
        check_shapes(model, samples.inputs, num_classes)
        outputs = model.outputs(model.init(RngTree(0)).float(), samples.inputs[:2])
        probes = list(probe_batches(outputs, samples.labels, num_classes))
        chosen = [
            name
            for name, function in functions.items()
            if _takes_column(name, function, probes, given=column)
        ]
    return cast(Model, with_column_targets(model, chosen) if chosen else model)


def _user_functions(model: FlatModel) -> dict[str, Loss]:
    """Return the functions whose result may depend on the shape of the targets."""
    functions: dict[str, Loss] = {}
    if type(model) is not FlatModel:
        return functions
    if model._loss is not None and not model._loss.of_numbers:
        functions["loss"] = model._loss.of_batch
    if model.metric is not None:
        functions["metric"] = model.metric
    return functions


def _takes_column(
    name: str, function: Loss, probes: Sequence[tuple[Tensor, Tensor]], *, given: bool
) -> bool:
    """Return whether to pass a column, and reject an unintended broadcast."""
    flat = _fit(function, probes)
    if not given and (flat.pairs_samples or not flat.runs):
        return False
    column = _fit(function, [(outputs, y[:, None]) for outputs, y in probes])
    if not given and column.pairs_samples:
        raise InvalidArgumentError(
            f"{name}: must compare each output with its own target, got all pairs, "
            "since a column (B, 1) and targets (B,) broadcast to a matrix; use "
            "outputs.squeeze(-1), or targets.flatten() if all pairs are meant"
        )
    if given and flat > column and column.pairs_samples:
        _log.warning(
            "%s: receives the targets as (B,), since it broadcasts the given (B, 1) to "
            "a matrix; if that is intended, start with targets = targets.view(-1, 1)",
            name,
        )
    return given and column >= flat


class _Fit(NamedTuple):
    """How well a shape of the targets suits a function; the greater tuple is better.

    Attributes:
        runs: Whether it returns a finite value.
        pairs_samples: Whether that depends on which target belongs to which output.
        economy: Minus the entries that ``_BroadcastCounter`` counts in one call.
    """

    runs: bool
    pairs_samples: bool
    economy: int


def _fit(function: Loss, probes: Sequence[tuple[Tensor, Tensor]]) -> _Fit:
    def value(outputs: Tensor, targets: Tensor) -> float:
        result = function(outputs.clone(), targets.clone())
        return float(torch.as_tensor(result).double().mean())

    fit = _Fit(runs=False, pairs_samples=False, economy=0)
    for outputs, targets in probes:
        with suppress(Exception):  # the user's function, outside its domain
            shifted = value(outputs, targets.roll(1, 0))
            with (counter := _BroadcastCounter()):
                paired = value(outputs, targets)
            if math.isfinite(paired + shifted):
                differs = not math.isclose(paired, shifted, rel_tol=1e-4, abs_tol=1e-9)
                fit = _Fit(runs=True, pairs_samples=differs, economy=-counter.entries)
        if fit.pairs_samples:
            break
    return fit


class _BroadcastCounter(TorchFunctionMode):
    """Counts the entries of results that outgrow operands of different ranks."""

    entries = 0

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        indices = [x for each in args if isinstance(each, tuple) for x in each]
        operands = [x for x in (*args, *indices) if isinstance(x, Tensor) and x.ndim]
        mixed = isinstance(result, Tensor) and len({x.ndim for x in operands}) > 1
        if mixed and result.numel() > max(x.numel() for x in operands):
            self.entries += result.numel()
        return result
