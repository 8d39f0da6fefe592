"""Translation of torch function calls into the layers of a ``Program``.

Each public method of ``LayerRecorder`` has the name and the arguments of torch's
function.
"""

from dataclasses import dataclass, replace
from math import prod
from typing import Any

from dfl_unlearn.models.sequential.layer_list import NONE, LayerKind, Operation, Pair
from dfl_unlearn.models.sequential.layout_and_mlp_recognition import Segment


class UnsupportedOperation(Exception):
    """A module uses an operation that no ``Program`` layer supports."""


@dataclass(frozen=True)
class SymbolicTensor:
    """A symbolic batch tensor, produced by the layer with index ``layer``.

    ``shape`` is per sample, as torch sees it. An ``image`` is stored channels-last.
    """

    layer: int
    shape: tuple[int, ...]
    image: bool = False


def _require(holds: object, otherwise: str) -> None:
    if not holds:
        raise UnsupportedOperation(otherwise)


def _pair(given: Any) -> Pair:
    return (given, given) if isinstance(given, int) else (given[0], given[-1])


class LayerRecorder:
    """Records layers, with symbolic activations and ``Segment`` parameters.

    ``shape`` is the per-sample shape of torch's result for the next call.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        """Start with the input layer, given the shape of one sample."""
        self.operations = [Operation(kind=LayerKind.INPUT, shape=(prod(shape), 1, 1))]
        self.shape = shape

    def _append(
        self, x: SymbolicTensor, shape: tuple[int, ...], **fields: Any
    ) -> SymbolicTensor:
        stored = (*shape, 1, 1)[:3] if x.image else (prod(shape), 1, 1)
        self.operations.append(Operation(source=x.layer, shape=stored, **fields))
        return SymbolicTensor(len(self.operations) - 1, shape, x.image)

    def _record_layer(
        self,
        kind: LayerKind,
        x: SymbolicTensor,
        weight: Any = None,
        bias: Any = None,
        **fields: Any,
    ) -> SymbolicTensor:
        _require(weight is not None or bias is None, "with a bias alone")
        for name, given in (("weight", weight), ("bias", bias)):
            _require(
                isinstance(given, Segment | None), f"with a {name} that is computed"
            )
            fields[name] = NONE if given is None else given.offset
        return self._append(x, self.shape, kind=kind, **fields)

    def _with_channel_layout(self, x: SymbolicTensor, *, image: bool) -> SymbolicTensor:
        """Convert a value to channels-last or to torch's layout."""
        if x.image == image:
            return x
        _require(not image or len(x.shape) == 3, "of something else than images")
        rows = x.shape[0] if image else prod(x.shape[1:])
        turned = replace(x, image=image)
        return self._append(turned, x.shape, kind=LayerKind.TRANSPOSE, groups=rows)

    def _elementwise(
        self, kind: LayerKind, x: SymbolicTensor, a: float = 0, b: float = 0
    ) -> SymbolicTensor:
        return self._record_layer(kind, x, constants=(float(a), float(b)))

    def _pool(
        self, kind: LayerKind, x: SymbolicTensor, window: Any, stride: Any = None
    ) -> SymbolicTensor:
        x = self._with_channel_layout(x, image=True)
        return self._record_layer(
            kind, x, window=_pair(window), stride=_pair(stride or window)
        )

    def reshape(self, x: SymbolicTensor, *_: Any, **__: Any) -> SymbolicTensor:
        """Reshape a value."""
        if self.shape == x.shape:
            return x
        return replace(self._with_channel_layout(x, image=False), shape=self.shape)

    view = flatten = unflatten = squeeze = unsqueeze = reshape

    def contiguous(self, x: SymbolicTensor) -> SymbolicTensor:
        """Return the value unchanged."""
        return x

    def linear(
        self, x: SymbolicTensor, weight: Any, bias: Any = None
    ) -> SymbolicTensor:
        """Apply a linear layer."""
        _require(len(x.shape) == len(self.shape) == 1, "of sequences")
        _require(
            bias is None or bias.shape == self.shape, "with a bias that is broadcast"
        )
        return self._record_layer(LayerKind.LINEAR, x, weight, bias)

    def conv2d(
        self,
        x: SymbolicTensor,
        weight: Any,
        bias: Any = None,
        stride: Any = 1,
        padding: Any = 0,
        dilation: Any = 1,
        groups: int = 1,
    ) -> SymbolicTensor:
        """Convolve an image."""
        _require(groups == 1 and _pair(dilation) == (1, 1), "with groups or dilation")
        window = _pair(weight.shape[-2:])
        if padding == "same":
            _require(prod(window) % 2, "with more zeros on one side than on the other")
            padding = [length // 2 for length in window]
        return self._record_layer(
            LayerKind.CONVOLUTION,
            self._with_channel_layout(x, image=True),
            weight,
            bias,
            window=window,
            stride=_pair(stride),
            padding=_pair(0 if padding == "valid" else padding),
        )

    def max_pool2d(
        self,
        x: SymbolicTensor,
        kernel_size: Any,
        stride: Any = None,
        padding: Any = 0,
        dilation: Any = 1,
        ceil_mode: bool = False,
        return_indices: bool = False,
    ) -> SymbolicTensor:
        """Take the largest number of each window."""
        plain = (_pair(padding), _pair(dilation), ceil_mode) == ((0, 0), (1, 1), False)
        _require(plain, "with padding, dilation or ceil_mode")
        return self._pool(LayerKind.MAX_POOL, x, kernel_size, stride)

    def avg_pool2d(
        self,
        x: SymbolicTensor,
        kernel_size: Any,
        stride: Any = None,
        padding: Any = 0,
        ceil_mode: bool = False,
        count_include_pad: bool = True,
        divisor_override: int | None = None,
    ) -> SymbolicTensor:
        """Take the mean of each window."""
        plain = _pair(padding) == (0, 0) and not ceil_mode and not divisor_override
        _require(plain, "with padding, ceil_mode or a divisor")
        return self._pool(LayerKind.MEAN_POOL, x, kernel_size, stride)

    def adaptive_avg_pool2d(
        self, x: SymbolicTensor, output_size: Any
    ) -> SymbolicTensor:
        """Take the means of equal windows."""
        window, left = zip(
            *map(divmod, x.shape[-2:], self.shape[-2:], strict=True), strict=True
        )
        _require(not any(left), "with unequal windows")
        return self._pool(LayerKind.MEAN_POOL, x, window)

    def mean(
        self, x: SymbolicTensor, dim: Any, keepdim: bool = False
    ) -> SymbolicTensor:
        """Take each channel's mean."""
        pixels = isinstance(dim, list | tuple) and {d % 4 for d in dim} == {2, 3}
        _require(pixels, "over something else than pixels")
        return replace(self._pool(LayerKind.MEAN_POOL, x, x.shape[1:]), image=keepdim)

    def __getitem__(self, x: SymbolicTensor, key: Any) -> SymbolicTensor:
        """Take every n-th pixel, as shortcuts of residual networks do."""
        whole = slice(None)
        _require(
            isinstance(key, tuple) and key[:-2] in ((...,), (whole, whole)), "by a key"
        )
        steps = [getattr(part, "step", None) for part in key[-2:]]
        _require(list(key[-2:]) == [slice(None, None, n) for n in steps], "with bounds")
        if self.shape == x.shape:
            return x
        return self._pool(LayerKind.MEAN_POOL, x, 1, [n or 1 for n in steps])

    def pad(
        self, x: SymbolicTensor, pad: Any, mode: str = "constant", value: Any = None
    ) -> SymbolicTensor:
        """Append channels of zeros."""
        channels = len(pad) == 6 and not any(pad[:5]) and pad[5] >= 0
        _require(
            channels and mode == "constant" and not value, "but by channels of zeros"
        )
        return (
            self._record_layer(
                LayerKind.WIDEN, self._with_channel_layout(x, image=True)
            )
            if pad[5]
            else x
        )

    def add(self, x: SymbolicTensor, other: Any) -> SymbolicTensor:
        """Add the outputs of two layers."""
        _require(
            isinstance(other, SymbolicTensor) and other.shape == x.shape,
            "of unequal shapes",
        )
        return self._record_layer(
            LayerKind.ADD,
            x,
            other=self._with_channel_layout(other, image=x.image).layer,
        )

    def group_norm(
        self,
        x: SymbolicTensor,
        num_groups: int,
        weight: Any = None,
        bias: Any = None,
        eps: float = 1e-5,
    ) -> SymbolicTensor:
        """Normalize groups of channels."""
        x = self._with_channel_layout(x, image=len(x.shape) > 1)
        return self._record_layer(
            LayerKind.NORM, x, weight, bias, groups=num_groups, constants=(eps, 0)
        )

    def layer_norm(
        self,
        x: SymbolicTensor,
        normalized_shape: Any,
        weight: Any = None,
        bias: Any = None,
        eps: float = 1e-5,
    ) -> SymbolicTensor:
        """Normalize each sample as one group."""
        _require(
            tuple(normalized_shape) == x.shape, "of something else than whole rows"
        )
        x = self._with_channel_layout(x, image=False)
        return self._record_layer(
            LayerKind.NORM, x, weight, bias, groups=1, constants=(eps, 0)
        )

    def dropout(
        self, x: SymbolicTensor, p: float = 0.5, training: bool = True
    ) -> SymbolicTensor:
        """Apply dropout to elements."""
        return self._dropout(x, p) if training and p else x

    def dropout2d(
        self, x: SymbolicTensor, p: float = 0.5, training: bool = True
    ) -> SymbolicTensor:
        """Apply dropout to channels."""
        return (
            self._dropout(self._with_channel_layout(x, image=True), p, 1)
            if training and p
            else x
        )

    def _dropout(
        self, x: SymbolicTensor, rate: float, channels: int = 0
    ) -> SymbolicTensor:
        _require(rate < 1, "of everything")
        return self._record_layer(
            LayerKind.DROPOUT, x, groups=channels, constants=(rate, 0)
        )

    def relu(self, x: SymbolicTensor) -> SymbolicTensor:
        """Take max(x, 0)."""
        return self._elementwise(LayerKind.RELU, x)

    def leaky_relu(
        self, x: SymbolicTensor, negative_slope: float = 0.01
    ) -> SymbolicTensor:
        """Apply leaky ReLU."""
        return self._elementwise(LayerKind.LEAKY_RELU, x, negative_slope)

    def hardtanh(
        self, x: SymbolicTensor, min_val: float = -1, max_val: float = 1
    ) -> SymbolicTensor:
        """Clamp to an interval."""
        return self._elementwise(LayerKind.CLAMP, x, min_val, max_val)

    def relu6(self, x: SymbolicTensor) -> SymbolicTensor:
        """Clamp to [0, 6]."""
        return self.hardtanh(x, 0, 6)

    def smelu(self, x: SymbolicTensor, beta: float) -> SymbolicTensor:
        """Apply the zoo's ``SmeLU``."""
        return self._elementwise(LayerKind.SMELU, x, beta)

    def elu(self, x: SymbolicTensor, alpha: float = 1) -> SymbolicTensor:
        """Apply ELU."""
        return self._elementwise(LayerKind.ELU, x, alpha)

    def tanh(self, x: SymbolicTensor) -> SymbolicTensor:
        """Take tanh x."""
        return self._elementwise(LayerKind.TANH, x)

    def sigmoid(self, x: SymbolicTensor) -> SymbolicTensor:
        """Take 1 / (1 + exp -x)."""
        return self._elementwise(LayerKind.SIGMOID, x)

    def silu(self, x: SymbolicTensor) -> SymbolicTensor:
        """Take x sigmoid(x)."""
        return self._elementwise(LayerKind.SILU, x)

    def mish(self, x: SymbolicTensor) -> SymbolicTensor:
        """Mish."""
        return self._elementwise(LayerKind.MISH, x)

    def softplus(
        self, x: SymbolicTensor, beta: float = 1, threshold: float = 20
    ) -> SymbolicTensor:
        """Take log(1 + exp(beta x)) / beta."""
        return self._elementwise(LayerKind.SOFTPLUS, x, beta, threshold)

    def gelu(self, x: SymbolicTensor, approximate: str = "none") -> SymbolicTensor:
        """Take x times the normal distribution function."""
        return self._elementwise(
            LayerKind.GELU if approximate == "none" else LayerKind.GELU_TANH, x
        )

    def log_softmax(
        self,
        x: SymbolicTensor,
        dim: int | None = None,
        _stacklevel: int = 3,
        dtype: Any = None,
    ) -> SymbolicTensor:
        """Turn logits into logarithms of probabilities."""
        _require(
            len(x.shape) == 1 and dim in (1, -1), "over something else than outputs"
        )
        return self._elementwise(LayerKind.LOG_SOFTMAX, x)
