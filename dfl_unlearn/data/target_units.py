"""Conversion of a table's standardized targets, and of errors, to its own units."""

from typing import Protocol

from torch import Tensor

from dfl_unlearn.data.table_preprocessing import TablePreprocessing


class Preprocessed(Protocol):
    """A ``Dataset`` or ``PeerData``."""

    @property
    def preprocessing(self) -> TablePreprocessing | None:
        """How the rows of a table became samples; None for other data."""


def original_targets(data: Preprocessed, targets: Tensor) -> Tensor:
    """Return some of the data's labels as the user gave them."""
    table = data.preprocessing
    return targets if table is None else table.original_targets(targets)


def error_unit(data: Preprocessed) -> Tensor | None:
    """Return the factor, one per label column, that gives errors the user's units."""
    table = data.preprocessing
    if table is None or not (table.scales_targets and table.has_scaled_targets):
        return None
    return table.target_scales[1]


def squared_errors(outputs: Tensor, targets: Tensor, unit: Tensor | None) -> Tensor:
    """Return a regression's squared errors in float64, given its ``error_unit``."""
    errors = outputs.double() - targets
    return (errors if unit is None else errors * unit.to(errors)).square()


def target_variance(data: Preprocessed, targets: Tensor) -> float:
    """Return the mean squared error of always predicting the targets' mean."""
    mean = targets.double().mean(dim=0)
    return float(squared_errors(mean, targets, error_unit(data)).mean())
