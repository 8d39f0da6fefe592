"""Translation of torch function calls into the layers of a ``Program``.

Each public method of ``Calls`` has the name and the arguments of torch's function.
"""

from dataclasses import dataclass, replace
from math import prod
from typing import Any

from dfl_unlearn.models.stacks.linear import Segment
from dfl_unlearn.models.stacks.program import NONE, Kind, Operation, Pair


class Unlisted(Exception):
    """A module uses an operation that no ``Program`` layer supports."""


@dataclass(frozen=True)
class Value:
    """A symbolic batch tensor.

    Attributes:
        layer: Index of the layer that produced it.
        shape: Shape of one sample, as torch sees it.
        image: Whether it is stored channels-last rather than in torch's order.
    """

    layer: int
    shape: tuple[int, ...]
    image: bool = False


def _need(holds: object, otherwise: str) -> None:
    if not holds:
        raise Unlisted(otherwise)


def _pair(given: Any) -> Pair:
    return (given, given) if isinstance(given, int) else (given[0], given[-1])


class Calls:
    """Records layers; activations are ``Value`` and parameters ``Segment`` objects.

    Attributes:
        operations: The layers recorded so far.
        shape: Per-sample shape of torch's result for the next call.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        """Start with the input layer, given the shape of one sample."""
        self.operations = [Operation(kind=Kind.INPUT, shape=(prod(shape), 1, 1))]
        self.shape = shape

    def _append(self, x: Value, shape: tuple[int, ...], **fields: Any) -> Value:
        stored = (*shape, 1, 1)[:3] if x.image else (prod(shape), 1, 1)
        self.operations.append(Operation(source=x.layer, shape=stored, **fields))
        return Value(len(self.operations) - 1, shape, x.image)

    def _layer(
        self, kind: Kind, x: Value, weight: Any = None, bias: Any = None, **fields: Any
    ) -> Value:
        _need(weight is not None or bias is None, "with a bias alone")
        for name, given in (("weight", weight), ("bias", bias)):
            _need(isinstance(given, Segment | None), f"with a {name} that is computed")
            fields[name] = NONE if given is None else given.offset
        return self._append(x, self.shape, kind=kind, **fields)

    def _laid(self, x: Value, *, image: bool) -> Value:
        """Convert a value to channels-last or to torch's layout."""
        if x.image == image:
            return x
        _need(not image or len(x.shape) == 3, "of something else than images")
        rows = x.shape[0] if image else prod(x.shape[1:])
        turned = replace(x, image=image)
        return self._append(turned, x.shape, kind=Kind.TRANSPOSE, groups=rows)

    def _each(self, kind: Kind, x: Value, a: float = 0, b: float = 0) -> Value:
        return self._layer(kind, x, constants=(float(a), float(b)))

    def _pool(self, kind: Kind, x: Value, window: Any, stride: Any = None) -> Value:
        x = self._laid(x, image=True)
        return self._layer(
            kind, x, window=_pair(window), stride=_pair(stride or window)
        )

    def reshape(self, x: Value, *_: Any, **__: Any) -> Value:
        """Reshape a value."""
        if self.shape == x.shape:
            return x
        return replace(self._laid(x, image=False), shape=self.shape)

    view = flatten = unflatten = squeeze = unsqueeze = reshape

    def contiguous(self, x: Value) -> Value:
        """Return the value unchanged."""
        return x

    def linear(self, x: Value, weight: Any, bias: Any = None) -> Value:
        """Apply a linear layer."""
        _need(len(x.shape) == len(self.shape) == 1, "of sequences")
        _need(bias is None or bias.shape == self.shape, "with a bias that is broadcast")
        return self._layer(Kind.LINEAR, x, weight, bias)

    def conv2d(
        self,
        x: Value,
        weight: Any,
        bias: Any = None,
        stride: Any = 1,
        padding: Any = 0,
        dilation: Any = 1,
        groups: int = 1,
    ) -> Value:
        """Convolve an image."""
        _need(groups == 1 and _pair(dilation) == (1, 1), "with groups or dilation")
        window = _pair(weight.shape[-2:])
        if padding == "same":
            _need(prod(window) % 2, "with more zeros on one side than on the other")
            padding = [length // 2 for length in window]
        return self._layer(
            Kind.CONVOLUTION,
            self._laid(x, image=True),
            weight,
            bias,
            window=window,
            stride=_pair(stride),
            padding=_pair(0 if padding == "valid" else padding),
        )

    def max_pool2d(
        self,
        x: Value,
        kernel_size: Any,
        stride: Any = None,
        padding: Any = 0,
        dilation: Any = 1,
        ceil_mode: bool = False,
        return_indices: bool = False,
    ) -> Value:
        """Take the largest number of each window."""
        plain = (_pair(padding), _pair(dilation), ceil_mode) == ((0, 0), (1, 1), False)
        _need(plain, "with padding, dilation or ceil_mode")
        return self._pool(Kind.MAX_POOL, x, kernel_size, stride)

    def avg_pool2d(
        self,
        x: Value,
        kernel_size: Any,
        stride: Any = None,
        padding: Any = 0,
        ceil_mode: bool = False,
        count_include_pad: bool = True,
        divisor_override: int | None = None,
    ) -> Value:
        """Take the mean of each window."""
        plain = _pair(padding) == (0, 0) and not ceil_mode and not divisor_override
        _need(plain, "with padding, ceil_mode or a divisor")
        return self._pool(Kind.MEAN_POOL, x, kernel_size, stride)

    def adaptive_avg_pool2d(self, x: Value, output_size: Any) -> Value:
        """Take the means of equal windows."""
        window, left = zip(*map(divmod, x.shape[-2:], self.shape[-2:]), strict=True)
        _need(not any(left), "with unequal windows")
        return self._pool(Kind.MEAN_POOL, x, window)

    def mean(self, x: Value, dim: Any, keepdim: bool = False) -> Value:
        """Take each channel's mean."""
        pixels = isinstance(dim, list | tuple) and {d % 4 for d in dim} == {2, 3}
        _need(pixels, "over something else than pixels")
        return replace(self._pool(Kind.MEAN_POOL, x, x.shape[1:]), image=keepdim)

    def __getitem__(self, x: Value, key: Any) -> Value:
        """Take every n-th pixel, as shortcuts of residual networks do."""
        whole = slice(None)
        _need(
            isinstance(key, tuple) and key[:-2] in ((...,), (whole, whole)), "by a key"
        )
        steps = [getattr(part, "step", None) for part in key[-2:]]
        _need(list(key[-2:]) == [slice(None, None, n) for n in steps], "with bounds")
        if self.shape == x.shape:
            return x
        return self._pool(Kind.MEAN_POOL, x, 1, [n or 1 for n in steps])

    def pad(
        self, x: Value, pad: Any, mode: str = "constant", value: Any = None
    ) -> Value:
        """Append channels of zeros."""
        channels = len(pad) == 6 and not any(pad[:5]) and pad[5] >= 0
        _need(channels and mode == "constant" and not value, "but by channels of zeros")
        return self._layer(Kind.WIDEN, self._laid(x, image=True)) if pad[5] else x

    def add(self, x: Value, other: Any) -> Value:
        """Add the outputs of two layers."""
        _need(isinstance(other, Value) and other.shape == x.shape, "of unequal shapes")
        return self._layer(Kind.ADD, x, other=self._laid(other, image=x.image).layer)

    def group_norm(
        self,
        x: Value,
        num_groups: int,
        weight: Any = None,
        bias: Any = None,
        eps: float = 1e-5,
    ) -> Value:
        """Normalize groups of channels."""
        x = self._laid(x, image=len(x.shape) > 1)
        return self._layer(
            Kind.NORM, x, weight, bias, groups=num_groups, constants=(eps, 0)
        )

    def layer_norm(
        self,
        x: Value,
        normalized_shape: Any,
        weight: Any = None,
        bias: Any = None,
        eps: float = 1e-5,
    ) -> Value:
        """Normalize each sample as one group."""
        _need(tuple(normalized_shape) == x.shape, "of something else than whole rows")
        x = self._laid(x, image=False)
        return self._layer(Kind.NORM, x, weight, bias, groups=1, constants=(eps, 0))

    def dropout(self, x: Value, p: float = 0.5, training: bool = True) -> Value:
        """Apply dropout to elements."""
        return self._dropout(x, p) if training and p else x

    def dropout2d(self, x: Value, p: float = 0.5, training: bool = True) -> Value:
        """Apply dropout to channels."""
        return self._dropout(self._laid(x, image=True), p, 1) if training and p else x

    def _dropout(self, x: Value, rate: float, channels: int = 0) -> Value:
        _need(rate < 1, "of everything")
        return self._layer(Kind.DROPOUT, x, groups=channels, constants=(rate, 0))

    def relu(self, x: Value) -> Value:
        """Take max(x, 0)."""
        return self._each(Kind.RELU, x)

    def leaky_relu(self, x: Value, negative_slope: float = 0.01) -> Value:
        """Apply leaky ReLU."""
        return self._each(Kind.LEAKY_RELU, x, negative_slope)

    def hardtanh(self, x: Value, min_val: float = -1, max_val: float = 1) -> Value:
        """Clamp to an interval."""
        return self._each(Kind.CLAMP, x, min_val, max_val)

    def relu6(self, x: Value) -> Value:
        """Clamp to [0, 6]."""
        return self.hardtanh(x, 0, 6)

    def smelu(self, x: Value, beta: float) -> Value:
        """Apply the zoo's ``SmeLU``."""
        return self._each(Kind.SMELU, x, beta)

    def elu(self, x: Value, alpha: float = 1) -> Value:
        """Apply ELU."""
        return self._each(Kind.ELU, x, alpha)

    def tanh(self, x: Value) -> Value:
        """Take tanh x."""
        return self._each(Kind.TANH, x)

    def sigmoid(self, x: Value) -> Value:
        """Take 1 / (1 + exp -x)."""
        return self._each(Kind.SIGMOID, x)

    def silu(self, x: Value) -> Value:
        """Take x sigmoid(x)."""
        return self._each(Kind.SILU, x)

    def mish(self, x: Value) -> Value:
        """Mish."""
        return self._each(Kind.MISH, x)

    def softplus(self, x: Value, beta: float = 1, threshold: float = 20) -> Value:
        """Take log(1 + exp(beta x)) / beta."""
        return self._each(Kind.SOFTPLUS, x, beta, threshold)

    def gelu(self, x: Value, approximate: str = "none") -> Value:
        """Take x times the normal distribution function."""
        return self._each(Kind.GELU if approximate == "none" else Kind.GELU_TANH, x)

    def log_softmax(
        self, x: Value, dim: int | None = None, _stacklevel: int = 3, dtype: Any = None
    ) -> Value:
        """Turn logits into logarithms of probabilities."""
        _need(len(x.shape) == 1 and dim in (1, -1), "over something else than outputs")
        return self._each(Kind.LOG_SOFTMAX, x)
