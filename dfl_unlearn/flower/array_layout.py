"""Conversion between a Flower ArrayRecord and a flat parameter vector (row)."""

import io
import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord
from numpy.typing import NDArray

from dfl_unlearn._core.validate import safe_repr
from dfl_unlearn.errors import InvalidArgumentError, NumericalError

Arrays = Mapping[str, NDArray[Any]]


@dataclass(frozen=True)
class ArraySlot:
    """Position of one array in a row; ``span`` is None for integer arrays."""

    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    span: slice | None

    @cached_property
    def _header(self) -> bytes:
        """The ``.npy`` header that precedes the data in Flower's messages."""
        about = {"descr": self.dtype.str, "fortran_order": False, "shape": self.shape}
        header = io.BytesIO()
        np.lib.format.write_array_header_1_0(header, about)
        return header.getvalue()

    def decoded(self, name: str, array: Array) -> NDArray[Any]:
        """Decode an array, without parsing or copying if its header is as expected."""
        begin, size = len(self._header), math.prod(self.shape) * self.dtype.itemsize
        if len(array.data) == begin + size and array.data.startswith(self._header):
            return np.ndarray(self.shape, self.dtype, array.data, begin)
        return _decode_array(name, array)

    def encoded(self, value: NDArray[Any]) -> Array:
        """Return ``Array(value)``, with a single copy."""
        if value.dtype != self.dtype:
            return Array(value)
        data = b"".join((self._header, value.ravel().data))
        return Array(self.dtype.name, self.shape, "numpy.ndarray", data)


@dataclass(frozen=True)
class ArrayLayout:
    """The position of each array of a model in a flat row.

    Integer arrays, such as the counters of batch normalization, are not averaged. They
    are passed separately as ``counters``. ``places`` follows the order of the record. A
    row has ``size`` entries of the arrays' widest dtype, at least float32.
    """

    places: Mapping[str, ArraySlot]
    size: int
    dtype: np.dtype[Any]

    @classmethod
    def of(cls, arrays: ArrayRecord) -> ArrayLayout:
        """Return the layout of a model."""
        places, size = {}, 0
        dtype: np.dtype[Any] = np.dtype(np.float32)
        for name, array in arrays.items():
            value, span = _decode_array(name, array), None
            if value.dtype.kind == "f":
                span = slice(size, size + value.size)
                size, dtype = span.stop, np.promote_types(dtype, value.dtype)
            places[name] = ArraySlot(value.shape, value.dtype, span)
        if not size:
            raise InvalidArgumentError(
                "arrays: must hold floating-point numbers for neighbours to average, "
                f"got none in {safe_repr(list(arrays))}; start from the model's weights"
            )
        return cls(places, size, dtype)

    def read(
        self, arrays: ArrayRecord, sender: str, *, out: NDArray[Any] | None = None
    ) -> tuple[NDArray[Any], Arrays]:
        """Return the row ``(P,)`` and the counters that ``sender`` ("peer 3") sent."""
        if odd := sorted(set(arrays) ^ set(self.places)):
            raise InvalidArgumentError(
                f"arrays: must have the same names in every message, got "
                f"{'a new' if odd[0] in arrays else 'no'} {safe_repr(odd[0])} from "
                f"{sender}; answer with the arrays that were sent, or always with the "
                "same part of them"
            )
        row, counters = np.empty(self.size, self.dtype) if out is None else out, {}
        for name, place in self.places.items():
            value = place.decoded(name, arrays[name])
            # Some conversions turn a 0-d array into one of length 1.
            if (value.shape or (1,)) != (place.shape or (1,)):
                raise InvalidArgumentError(
                    f"arrays: {safe_repr(name)} must have the shape {place.shape}, got "
                    f"{value.shape} from {sender}; give all peers the same model"
                )
            if place.span is None:
                counters[name] = value.reshape(place.shape).copy()
                continue
            row[place.span] = value.ravel()
            if not np.isfinite(row[place.span]).all():
                raise NumericalError(
                    f"arrays: {safe_repr(name)} must be finite, got NaN or infinity "
                    f"from {sender}; lower the app's learning rate"
                )
        return row, counters

    def named(self, row: NDArray[Any], counters: Arrays) -> Arrays:
        """Split a row into arrays with the original names, shapes and dtypes."""
        return {
            name: counters[name]
            if place.span is None
            else row[place.span].reshape(place.shape).astype(place.dtype, copy=False)
            for name, place in self.places.items()
        }

    def record(self, row: NDArray[Any], counters: Arrays) -> ArrayRecord:
        """Return a row as an ``ArrayRecord``."""
        record = ArrayRecord()
        for name, value in self.named(row, counters).items():
            record[name] = self.places[name].encoded(value)
        return record


def shared_names(whole: ArrayRecord, part: ArrayRecord) -> dict[str, str] | None:
    """Map the arrays of a reply that has only part of a model to their names in it.

    Arrays that are merely numbered are matched by their shapes, in order.

    Returns:
        The names; None unless the reply is such a part.
    """
    if not 0 < len(part) < len(whole):
        return None
    if list(part) != [str(k) for k in range(len(part))]:
        return {name: name for name in part} if set(part) <= set(whole) else None
    found, rest = {}, iter(whole)
    for name, array in part.items():
        shape = _decode_array(name, array).shape or (1,)
        for other in rest:
            if (_decode_array(other, whole[other]).shape or (1,)) == shape:
                found[name] = other
                break
    return found if len(found) == len(part) else None


def select_arrays(whole: ArrayRecord, names: Mapping[str, str]) -> ArrayRecord:
    """Return the part of a model that ``shared_names`` describes."""
    return ArrayRecord({name: whole[other] for name, other in names.items()})


def _decode_array(name: str, array: Array) -> NDArray[Any]:
    """Decode an array; a NumPyClient leaves ``dtype`` and ``shape`` empty."""
    try:
        value = array.numpy()
    except TypeError, ValueError, EOFError:
        got = f"bytes of the kind {safe_repr(array.stype)}"
    else:
        if value.dtype.kind in "fiub":
            return value
        got = str(value.dtype)
    raise InvalidArgumentError(
        f"arrays: {safe_repr(name)} must be a NumPy array of real numbers, got {got}; "
        "neighbours can average nothing else"
    )
