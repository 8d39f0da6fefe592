"""Joining the inputs of samples that have several, alike for all peers and tests."""

import logging
from collections.abc import Sequence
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
    held = {place: each for place, each in zip(places, sets, strict=True) if each.parts}
    if all(each.ambiguous for each in held.values()):
        return [replace(each, parts={}) for each in sets], None
    leader, first = next(iter(held.items()))
    names = set(first.parts)
    main = first.main if all(x.main == first.main for x in held.values()) else None
    if main is not None:
        width = sum(part.inputs[0].numel() for part in first.parts.values())
        for each in sets:
            if len(each) and (each.parts or each.inputs.shape[1:] != (width,)):
                names &= {main, *each.parts}
        if lacking := {name for x in held.values() for name in x.parts} - names:
            _LOG.warning(
                "data: the model never sees %s; give these entries to every sample of "
                "all peers and test sets",
                validate.safe_repr(sorted(lacking)),
            )
        if len(names) == 1:
            return [replace(each, parts={}) for each in sets], None
    for place, each in held.items():
        if main is None and set(each.parts) != names:
            raise DataError(
                f"{place}: must have the inputs {validate.safe_repr(sorted(names))} "
                f"like {leader}, got {validate.safe_repr(sorted(each.parts))}; give "
                "all samples the same inputs"
            )
    columns = {
        name: pad_to_longest(list(held), [x.parts[name] for x in held.values()])
        for name in sorted(names)
    }
    layout = InputLayout(
        tuple(_describe(name, column) for name, column in columns.items()),
        main=main,
        reducible=all(
            x.ambiguous or (x.reducible and x.main == main) for x in held.values()
        ),
    )
    joined = {}
    for at, (place, each) in enumerate(held.items()):
        parts = {name: column[at] for name, column in columns.items()}
        inputs = inputs_in_layout(place, replace(each, parts=parts), layout)
        if inputs.is_floating_point():
            inputs = inputs.to(dtype or (each.inputs if main else inputs).dtype)
        padded = any(part.padded for part in parts.values())
        joined[place] = replace(
            each, inputs=inputs, parts={}, longest=None, padded=padded
        )
    return [joined.get(*pair) for pair in zip(places, sets, strict=True)], layout


def inputs_in_layout(place: str, samples: RawSamples, layout: InputLayout) -> Tensor:
    """Join the parts of samples in a given layout, padding them as their loader does.

    Raises:
        DataError: If a part is missing or has another shape or type.
    """
    inputs: dict[Name, Tensor] = {}
    for part in layout.parts:
        if (given := samples.parts.get(part.name)) is None:
            continue
        values, shape = given.inputs, torch.Size(part.shape)
        if given.pad is not None and fits_into(values.shape[1:], shape):
            values = given.pad(values, shape)
        exact = part.dtype is None or values.to(part.dtype).eq(values).all()
        if values.shape[1:] == shape and exact:
            inputs[part.name] = values
    surplus = samples.main is None and len(samples.parts) > len(inputs)
    if surplus or len(inputs) < len(layout.parts):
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
    return InputPart(name, shape, None if dtype.is_floating_point else dtype)
