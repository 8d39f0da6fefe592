"""The input and the label of a dataset's item, which is a pair or a dict."""

from collections.abc import Mapping
from dataclasses import dataclass
from numbers import Number
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn.data.input_layout import Name
from dfl_unlearn.errors import DataError

_LABELS = ("label", "labels", "target", "targets", "y")
_PROCESSED = ("pixel_values", "input_values", "input_features", "input_ids")
_INPUTS = (  # processed inputs come before the raw ones that they were made from
    *_PROCESSED,
    *("x", "input", "inputs", "features", "image", "img", "data"),
)
_COMPANIONS = (
    *_PROCESSED,
    "token_type_ids",
    "position_ids",
    "decoder_input_ids",
    "bbox",
)


@dataclass(frozen=True)
class ItemKeys:
    """The entries of a dict that hold the input and the label.

    Several input keys are the columns of a table, with one number each, or else a
    module's arguments (``by_name``). ``companions`` accompany one main input, as its
    attention mask does; a model with one input does without them.
    """

    inputs: tuple[Any, ...]
    label: Any
    unused: tuple[Any, ...]
    companions: tuple[Any, ...] = ()
    by_name: bool = False

    @classmethod
    def of(cls, place: str, item: Any, dataset: Any = None) -> ItemKeys | None:
        """Choose the keys by their names; None if the item is not a dict.

        Raises:
            DataError: If the label or the input is ambiguous.
        """
        if not isinstance(item, Mapping):
            return None
        labels = label_keys(item) or [k for k in class_columns(dataset) if k in item]
        others = [key for key in item if key not in labels]
        named = [key for name in _INPUTS for key in others if str(key).lower() == name]
        table = all(item[key] is None or _is_number(item[key]) for key in others)
        inputs = others if table or len(others) == 1 else named[:1]
        by_name = not inputs
        if by_name:
            inputs = [key for key in others if _is_numeric(item[key])]
        if len(labels) != 1 or len(inputs) <= by_name:
            raise DataError(
                f"{place}: a dict must have one input and one label, such as 'x' and "
                f"'label', got the keys {validate.safe_repr(list(item))}; keep and "
                "rename these two, e.g. with select_columns and rename_column of a "
                "Hugging Face dataset"
            )
        rest = [key for key in others if key not in inputs]
        companions = tuple(
            key
            for key in rest
            if (key in _COMPANIONS or str(key).endswith("mask"))
            and not by_name
            and _takes_companions(inputs[0], item[inputs[0]])
            and _is_numeric(item[key])
        )
        unused = tuple(key for key in rest if key not in companions)
        return cls(tuple(inputs), labels[0], unused, companions, by_name)

    @property
    def main(self) -> str | None:
        """The name of the input that has companions, if there are any."""
        return str(self.inputs[0]) if self.companions else None

    @property
    def note(self) -> str:
        """What was chosen, if there was a choice; else ""."""
        if not (self.unused or self.columns):
            return ""
        unseen = (
            f"; the model never sees {validate.safe_repr(list(self.unused))} (to pass "
            "more entries, give pairs (dict of inputs, label))"
        )
        read = (*self.inputs, *self.companions)[:20]
        return (
            f"reading {', '.join(map(validate.safe_repr, read))} as the "
            f"input and {validate.safe_repr(self.label)} as the label"
            f"{unseen if self.unused else ''}"
        )

    @property
    def columns(self) -> tuple[str, ...] | None:
        """The feature names, if the items are rows of a table."""
        table = len(self.inputs) > 1 and not self.by_name
        return tuple(map(str, self.inputs)) if table else None


def label_keys(item: Mapping[Any, Any]) -> list[Any]:
    """Return the keys of a dict that have one of the usual names of a label."""
    return [key for key in item if str(key).lower() in _LABELS]


def class_columns(dataset: Any) -> dict[str, Any]:
    """Return the class names of each ``ClassLabel`` column of a Hugging Face set."""
    features = getattr(dataset, "features", None)
    if not isinstance(features, Mapping):
        return {}
    return {key: one.names for key, one in features.items() if hasattr(one, "names")}


def split_item(place: str, item: Any, keys: ItemKeys | None) -> tuple[Any, Any]:
    """Split an item, or a collated batch, into its input and label."""
    if keys is None and isinstance(item, tuple | list) and len(item) == 2:
        return item[0], item[1]
    if keys and isinstance(item, Mapping) and {keys.label, *keys.inputs} <= set(item):
        values = [item[key] for key in keys.inputs]
        if keys.by_name:
            return dict(zip(keys.inputs, values, strict=True)), item[keys.label]
        if not keys.columns:
            return values[0], item[keys.label]
        return np.array(values, np.float64).T, item[keys.label]  # None becomes NaN
    got = (
        f"{len(item)} parts" if isinstance(item, tuple | list) else type(item).__name__
    )
    if isinstance(item, Mapping):
        got = f"a dict with {validate.safe_repr(list(item))}"
    raise DataError(
        f"{place}: items must be pairs (input, label), got {got}; wrap the dataset in "
        "one that returns such pairs, with several inputs as ((a, b), label) or "
        "({'a': a, 'b': b}, label)"
    )


def input_parts(value: Any, item: Any, keys: ItemKeys | None) -> dict[Name, Any]:
    """Return the parts of the input ``value`` of an item or batch; none if it is one.

    A tuple of plain numbers is one vector, and texts in a dict are no inputs.
    """
    if keys and keys.companions:
        names = (*keys.inputs, *keys.companions)
        return {str(key): item[key] for key in names if key in item}
    if isinstance(value, Mapping):
        return {str(key): part for key, part in value.items() if not _is_text(part)}
    if not isinstance(value, tuple) or len(value) < 2:
        return {}
    vector = all(map(_is_number, value)) and not all(map(torch.is_tensor, value))
    return {} if vector else dict(enumerate(value))


def input_to_array(value: Any) -> NDArray[Any]:
    """Convert one input to an array; Pillow images become channels-first.

    A tuple of arrays of different shapes is flattened and joined.
    """
    if isinstance(value, Tensor):
        return value.detach().cpu().numpy()
    if part_shapes(value):
        parts = [torch.tensor(input_to_array(part)).reshape(-1) for part in value]
        wide = any(part.dtype == torch.float64 and len(part) > 1 for part in parts)
        kind = torch.float64 if wide else torch.float32
        return torch.cat([as_float_inputs(part, kind) for part in parts]).numpy()
    array = np.asarray(value)
    if hasattr(value, "getbands") and array.ndim == 3:
        array = array.transpose(2, 0, 1)
    return array


def part_shapes(value: Any) -> tuple[tuple[int, ...], ...]:
    """Return the shapes of an input's parts if they differ, else ()."""
    if not isinstance(value, tuple) or all(map(_is_number, value)):
        return ()
    shapes = tuple(input_to_array(part).shape for part in value)
    return shapes if len(set(shapes)) > 1 else ()


def _takes_companions(key: Any, value: Any) -> bool:
    """Return whether an input is an array, but no raw image: its mask is a target."""
    raw = str(key).lower() in ("image", "img")
    raw = raw or str(getattr(value, "dtype", "")).endswith("uint8")
    return not (raw or _is_number(value)) and _is_numeric(value)


def _is_numeric(value: Any) -> bool:
    """Return whether a value is an array, a number or a nested list of them."""
    if isinstance(value, list) or hasattr(value, "column_name"):
        return len(value) > 0 and _is_numeric(value[0])
    if isinstance(value, np.ndarray | np.generic):
        return value.dtype.kind in "fiub"
    return isinstance(value, Tensor | Number)


def _is_text(value: Any) -> bool:
    """Return whether a value is None, a string or a sequence of strings."""
    if isinstance(value, list | tuple | np.ndarray) and not _is_number(value):
        return len(value) > 0 and _is_text(value[0])
    return value is None or isinstance(value, str | bytes)


def _is_number(value: Any) -> bool:
    return isinstance(value, Number) or getattr(value, "shape", None) == ()
