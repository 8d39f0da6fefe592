"""Validation of the peers' data: the layout of the store, and every sample."""

from typing import TYPE_CHECKING

import numpy as np

from dfl_unlearn._core import validate
from dfl_unlearn.data.batch import TensorBatch, check_values
from dfl_unlearn.data.norm_bounds import check_samples_within_bounds
from dfl_unlearn.errors import DataError, InvalidArgumentError, InvalidTypeError

if TYPE_CHECKING:
    from dfl_unlearn.data.peer_data import PeerData


def check_data(data: "PeerData") -> None:
    """Validate the layout of the store and every sample."""
    validate.of_type(TensorBatch, store=data.store, test=data.test)
    validate.of_type(str, name=data.name)
    validate.integer(num_classes=data.num_classes, at_least=0)
    if data.num_classes == 1:
        raise InvalidArgumentError(
            "num_classes: must be 0 (regression) or >= 2, got 1; a task with one "
            "class has nothing to learn"
        )
    rows = len(data.store)
    _check_1d_array("offsets", data.offsets, np.int64, None)
    _check_1d_array("origin", data.origin, np.int64, rows)
    if data.dropped is not None:
        _check_1d_array("dropped", data.dropped, np.bool_, rows)
    if len(data.offsets) < 2 or data.offsets[0] != 0 or data.offsets[-1] != rows:
        raise DataError(
            f"offsets: must run from 0 to {rows} (the samples in the store) with one "
            "entry more than there are peers, got "
            f"{validate.safe_repr(data.offsets.tolist())}; build it with "
            "PeerData.from_tensors"
        )
    if not rows or (np.diff(data.offsets) < 0).any():
        raise DataError(
            "offsets: must ascend and cover at least one sample, got "
            f"{validate.safe_repr(data.offsets.tolist())}; build it with "
            "PeerData.from_tensors"
        )
    if data.label_columns and data.num_classes > 2:
        raise InvalidArgumentError(
            "num_classes: must be 2 or 0 (regression) for several labels per sample, "
            f"got {data.num_classes}; for one-hot labels give labels.argmax(1)"
        )

    def record(row: int) -> str:
        peer = int(np.searchsorted(data.offsets, row, side="right")) - 1
        names = data.peer_names or ()
        name = validate.strip_control_chars(
            str(names[peer] if peer < len(names) else peer)
        )
        return f"peer {name}, sample {row - int(data.offsets[peer])}"

    check_values(data.store, data.num_classes, "peers", record)
    _check_test_set(data, "test", data.test)
    _check_tuple_fields(data)
    own = {f"tests[{i}]": each for i, each in enumerate(data.own_tests or ())}
    check_samples_within_bounds(
        {"store": data.store, "test": data.test, **own},
        data.feature_bound,
        data.norm_bound,
    )


def _check_test_set(data: "PeerData", place: str, batch: TensorBatch) -> None:
    """Validate a test set, whose inputs must have the shape of the peers' inputs."""
    needed = tuple(data.store.inputs.shape[1:])
    if batch.inputs.shape[1:] != needed:
        raise DataError(
            f"{place}: inputs must have the shape (samples, "
            f"{', '.join(map(str, needed))}) like the peers', got "
            f"{tuple(batch.inputs.shape)}; reshape them"
        )
    if batch.label_columns != data.label_columns:
        raise DataError(
            f"{place}: must have {data.label_columns or 1} labels per sample like the "
            f"peers, got {batch.label_columns or 1}; give it the same label columns"
        )
    check_values(batch, data.num_classes, place, lambda row: f"{place}, sample {row}")


def _check_tuple_fields(data: "PeerData") -> None:
    """Check the fields that have one entry per class or per peer."""
    for name, held, needed in (
        ("classes", data.classes, data.num_classes),
        ("own_tests", data.own_tests, data.n),
        ("peer_names", data.peer_names, data.n),
    ):
        if held is None:
            continue
        if not isinstance(held, tuple) or len(held) != needed:
            raise DataError(
                f"{name}: must be a tuple of {needed} entries, got "
                f"{validate.safe_repr(held)}; build it with PeerData.from_tensors"
            )
    for i, batch in enumerate(data.own_tests or ()):
        validate.of_type(TensorBatch, own_tests=batch)
        _check_test_set(data, f"tests[{i}]", batch)


def _check_1d_array(
    name: str, array: object, dtype: type[np.generic], length: int | None
) -> None:
    if not isinstance(array, np.ndarray):
        raise InvalidTypeError(
            f"{name}: must be a NumPy array, got {type(array).__name__}; convert it"
        )
    if array.dtype != dtype or array.ndim != 1 or length not in (None, len(array)):
        raise DataError(
            f"{name}: must be {np.dtype(dtype).name} with shape "
            f"({'N + 1' if length is None else length},), got {array.dtype} with shape "
            f"{array.shape}; convert it"
        )
