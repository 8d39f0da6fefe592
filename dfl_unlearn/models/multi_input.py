"""Support for modules with several inputs, on data with one array per sample.

Example:
    A module that is called as ``net(image, age)``:

    >>> import torch
    >>> from torch import nn
    >>> from dfl_unlearn.models.multi_input import SeveralInputs, joined
    >>> class Net(nn.Module):
    ...     def __init__(self):
    ...         super().__init__()
    ...         self.see, self.out = nn.Conv2d(1, 2, 3), nn.Linear(2 * 36 + 1, 3)
    ...     def forward(self, image, age):
    ...         seen = self.see(image).relu().flatten(1)
    ...         return self.out(torch.cat([seen, age], dim=1))
    >>> images, ages = torch.zeros(5, 1, 8, 8), torch.zeros(5, 1)
    >>> module = SeveralInputs(Net(), (1, 8, 8), (1,))
    >>> module(joined(images, ages)).shape
    torch.Size([5, 3])

    ``joined(images, ages)`` are the inputs that
    ``PeerData.from_tensors`` takes.
"""

from math import prod

import torch
from torch import Tensor, nn

from dfl_unlearn._core import validate
from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn.errors import InvalidArgumentError


class SeveralInputs(nn.Module):
    """Split each sample into parts and pass them to a module as separate inputs.

    ``shapes`` lists the parts of one sample, in order.
    """

    def __init__(self, module: nn.Module, *shapes: tuple[int, ...]) -> None:
        """Wrap a module; give each input's per-sample shape, ``()`` for a scalar."""
        super().__init__()
        validate.of_type(nn.Module, module=module)
        for shape in shapes:
            validate.of_type((tuple, list), shapes=shape)
            for length in shape:
                validate.integer(shapes=length, at_least=1)
        self.module = module
        self.shapes = tuple(tuple(shape) for shape in shapes)

    def forward(self, rows: Tensor) -> Tensor:
        """Return the module's outputs for a result of ``joined``, shape ``(B, F)``.

        Raises:
            InvalidArgumentError: If the sample size does not match the shapes.
        """
        sizes = [prod(shape) for shape in self.shapes]
        flat = rows.flatten(1)
        if flat.shape[1] != sum(sizes):
            raise InvalidArgumentError(
                f"shapes: must have as many elements as a sample, got {sum(sizes)} in "
                f"{self.shapes} and samples of {flat.shape[1]}; join the inputs in "
                "the same order with dfl_unlearn.models.multi_input.joined"
            )
        parts = [
            part.reshape(len(rows), *shape)
            for part, shape in zip(flat.split(sizes, dim=1), self.shapes, strict=True)
        ]
        found: Tensor = self.module(*parts)
        return found


def joined(*inputs: Tensor) -> Tensor:
    """Return inputs ``(B, ...)`` of the same samples, flattened and joined: ``(B, F)``.

    uint8 images are scaled to [0, 1] unless all inputs are uint8.

    Raises:
        InvalidArgumentError: If they have different numbers of samples.
    """
    rows = [len(each) for each in inputs]
    if len(set(rows)) != 1:
        raise InvalidArgumentError(
            "inputs: must have the same number of samples, got "
            f"{', '.join(map(str, rows))}; give one tensor per input, with the "
            "samples in the same order"
        )
    if any(each.dtype != torch.uint8 for each in inputs):
        kind = torch.float64 if _has_double(inputs) else torch.float32
        inputs = tuple(as_float_inputs(each, kind) for each in inputs)
    return torch.cat([each.reshape(rows[0], -1) for each in inputs], dim=1)


def _has_double(inputs: tuple[Tensor, ...]) -> bool:
    return any(each.dtype == torch.float64 for each in inputs)
