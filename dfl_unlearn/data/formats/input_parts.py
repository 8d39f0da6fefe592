"""Joining the inputs of samples that have several, alike for all peers and tests."""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import reduce

import torch
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn.data.formats.padding import fits_into
from dfl_unlearn.data.formats.tensor_conversion import RawSamples, pad_to_longest
from dfl_unlearn.data.input_layout import InputLayout, InputPart, Name
from dfl_unlearn.errors import DataError

_LOG = logging.getLogger(__name__)
_PAD = "pad to one length, e.g. with a tokenizer's padding='max_length'"


def join_inputs(
    places: Sequence[str], sets: Sequence[RawSamples], dtype: torch.dtype | None
) -> tuple[list[RawSamples], InputLayout | None]:
    """Return the sets with their parts padded and joined, and the common layout.

    A set without parts must hold joined inputs, or only the main entry of the others.

    Raises:
        DataError: If the names or shapes of the parts differ.
    """
    with_parts = {
        place: each for place, each in zip(places, sets, strict=True) if each.parts
    }
    # If no set shows that its tuples are parts, they are samples with a single input.
    if all(each.ambiguous for each in with_parts.values()):
        return _without_parts(sets), None
    entries = {each.main for each in with_parts.values()}
    main = entries.pop() if len(entries) == 1 else None  # all sets must agree on it
    if main is None:
        names = _identical_names(with_parts)
    else:
        names = _names_in_every_set(sets, with_parts, main)
        if len(names) == 1:  # only the main entry, which ``inputs`` holds already
            return _without_parts(sets), None

    # A column has one part of every set, padded to a common length.
    columns = {}
    for name in sorted(names):
        column = [each.parts[name] for each in with_parts.values()]
        columns[name] = pad_to_longest(list(with_parts), column)
    layout = InputLayout(
        tuple(_describe(name, column) for name, column in columns.items()),
        main=main,
        reducible=all(
            each.ambiguous or (each.reducible and each.main == main)
            for each in with_parts.values()
        ),
    )
    joined = {}
    for position, (place, each) in enumerate(with_parts.items()):
        parts = {name: column[position] for name, column in columns.items()}
        joined[place] = _joined(place, replace(each, parts=parts), layout, dtype)
    in_order = [
        joined.get(place, each) for place, each in zip(places, sets, strict=True)
    ]
    return in_order, layout


def _without_parts(sets: Sequence[RawSamples]) -> list[RawSamples]:
    return [replace(each, parts={}) for each in sets]


def _identical_names(with_parts: Mapping[str, RawSamples]) -> set[Name]:
    """Return the names of the parts; without a main entry, none may be left out."""
    first_place, first = next(iter(with_parts.items()))
    names = set(first.parts)
    for place, each in with_parts.items():
        if set(each.parts) != names:
            raise DataError(
                f"{place}: must have the inputs {validate.safe_repr(sorted(names))} "
                f"like {first_place}, got {validate.safe_repr(sorted(each.parts))}; "
                "give all samples the same inputs"
            )
    return names


def _names_in_every_set(
    sets: Sequence[RawSamples], with_parts: Mapping[str, RawSamples], main: str
) -> set[Name]:
    """Return the names of the parts that all sets have, and warn of the others."""
    first = next(iter(with_parts.values()))
    joined_width = sum(part.inputs[0].numel() for part in first.parts.values())
    names = set(first.parts)
    for each in sets:
        is_joined = not each.parts and each.inputs.shape[1:] == (joined_width,)
        # Any other set without parts has only the main entry.
        if len(each) and not is_joined:
            names &= {main, *each.parts}
    all_names = {name for each in with_parts.values() for name in each.parts}
    if unused := all_names - names:
        _LOG.warning(
            "data: the model never sees %s; give these entries to every sample of "
            "all peers and test sets",
            validate.safe_repr(sorted(unused)),
        )
    return names


def _joined(
    place: str, samples: RawSamples, layout: InputLayout, dtype: torch.dtype | None
) -> RawSamples:
    """Return a set with its padded parts joined to one input."""
    inputs = inputs_in_layout(place, samples, layout)
    if inputs.is_floating_point():
        if dtype is not None:
            inputs = inputs.to(dtype)
        elif layout.main:  # further entries do not change the main one's precision
            inputs = inputs.to(samples.inputs.dtype)
    padded = any(part.padded for part in samples.parts.values())
    return replace(samples, inputs=inputs, parts={}, longest=None, padded=padded)


def inputs_in_layout(place: str, samples: RawSamples, layout: InputLayout) -> Tensor:
    """Join the parts of samples in a given layout, padding them as their loader does.

    Raises:
        DataError: If a part is missing or has another shape or type.
    """
    inputs: dict[Name, Tensor] = {}
    for part in layout.parts:
        if (given := samples.parts.get(part.name)) is None:
            continue
        values = given.inputs
        shape = torch.Size(part.shape)
        if given.pad is not None and fits_into(values.shape[1:], shape):
            values = given.pad(values, shape)
        # A part of integers, such as token ids, must not be rounded or overflow.
        fits_dtype = part.dtype is None or values.to(part.dtype).eq(values).all()
        if values.shape[1:] == shape and fits_dtype:
            inputs[part.name] = values
    lacks_parts = len(inputs) < len(layout.parts)
    # Only samples with a main entry may have further ones that the model never sees.
    has_surplus = samples.main is None and len(samples.parts) > len(inputs)
    if lacks_parts or has_surplus:
        got = tuple(_describe(name, [part]) for name, part in samples.parts.items())
        raise DataError(
            f"{place}: must have the inputs {layout} like the other samples, got "
            f"{InputLayout(got)}; give the same inputs, and {_PAD}"
        )
    return layout.join(inputs)


def _describe(name: Name, column: Sequence[RawSamples]) -> InputPart:
    """Return the shape of one part, and the dtype that holds it in every set."""
    dtype = reduce(torch.promote_types, (each.inputs.dtype for each in column))
    shape = tuple(column[0].inputs.shape[1:])
    if dtype.is_floating_point:  # it takes the precision of the joined inputs
        return InputPart(name, shape, None)
    return InputPart(name, shape, dtype)
