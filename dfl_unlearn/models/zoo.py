"""The model zoo: small registered models that process samples independently."""

from collections.abc import Callable, Sequence
from functools import wraps
from itertools import pairwise
from math import isqrt, prod
from typing import Any, cast

from torch import nn

from dfl_unlearn._core import validate
from dfl_unlearn._core.run_size_limits import PARAMETERS, check_limit
from dfl_unlearn._core.signatures import signature
from dfl_unlearn.errors import InvalidArgumentError, UnsupportedModelError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.losses import KnownLoss
from dfl_unlearn.models.sequential.convnet_recognition import AsImage
from dfl_unlearn.models.sequential.smooth_relu import smelu_or_relu
from dfl_unlearn.registry import Registry, is_ours


class _ModelRegistry(Registry[FlatModel]):
    """Registry of model factories that records on each model how it was built.

    Example:
        >>> from dfl_unlearn import zoo
        >>> model = zoo.build("logistic", input_shape=(64,), num_classes=10)
        >>> model.size, model.convex
        (650, True)
    """

    def register[E: Callable[..., Any]](self, name: str) -> Callable[[E], E]:
        """Return a decorator that registers a factory and sets ``recipe``."""

        def file(make: E) -> E:
            @wraps(make)
            def made(*args: Any, **fields: Any) -> FlatModel:
                model: FlatModel = make(*args, **fields)
                given = signature(make).bind(*args, **fields).arguments
                use = self.built_in_name(name) if is_ours(make) else name
                model.recipe = {"use": use, **given}
                return model

            super(_ModelRegistry, self).register(name)(made)
            return cast(E, made)

        return file


models: Registry[FlatModel] = _ModelRegistry(
    "models",
    packages=(
        "dfl_unlearn.models.huber_network",
        "dfl_unlearn.models.image_generator",
        "dfl_unlearn.models.resnet",
        "dfl_unlearn.models.ridge",
    ),
)


@models.register("linear")
def linear(
    input_shape: Sequence[int],
    num_classes: int = 0,
    *,
    l2: float = 0.01,
    bias: bool = True,
) -> FlatModel:
    """Ridge regression: one linear output, half the squared error; convex.

    Args:
        input_shape: Shape of one input; it is flattened.
        num_classes: 0, for a regression.
        l2: lambda >= 0.
        bias: Whether to add a bias; the l2 term covers it too.

    Returns:
        The model, P = features (+ 1).

    Raises:
        UnsupportedModelError: If the task has classes.
    """
    validate.integer(num_classes=num_classes, at_least=0)
    if num_classes:
        raise UnsupportedModelError(
            "linear: must be used for a regression (num_classes=0), got num_classes="
            f"{num_classes}; use logistic if the labels are classes, or give the data "
            "num_classes=0 if they are whole numbers to be predicted"
        )
    return FlatModel(_mlp_module(input_shape, (), 1, bias), "squared-error", l2=l2)


@models.register("logistic")
def logistic(
    input_shape: Sequence[int],
    num_classes: int,
    *,
    l2: float = 0.01,
    bias: bool = True,
    zero_start: bool = False,
) -> FlatModel:
    """Logistic regression with one logit for two classes, softmax for more; convex.

    Args:
        input_shape: Shape of one input; it is flattened.
        num_classes: >= 2.
        l2: lambda >= 0.
        bias: Whether to add a bias per output; the l2 term covers it too.
        zero_start: Whether to initialize the parameters to 0 instead of randomly.

    Returns:
        The model; P = features (+ 1) for two classes, else that times the classes.

    Raises:
        UnsupportedModelError: If the task is a regression.
    """
    outputs, loss = head(num_classes)
    if num_classes == 0:
        raise UnsupportedModelError(
            "logistic: must have at least 2 classes, got num_classes=0 (regression); "
            "use linear"
        )
    if num_classes == 2:
        outputs, loss = 1, "binary-logistic"
    module = _mlp_module(input_shape, (), outputs, bias)
    return FlatModel(module, loss, l2=l2, zero_start=zero_start)


@models.register("head")
def linear_head(
    input_shape: Sequence[int], num_classes: int, *, l2: float = 1e-4
) -> FlatModel:
    """Linear head for the unit-norm features of ``PeerData.with_features``; convex.

    It is initialized to 0 and has no bias, since these features end in a constant.
    Without a config, ``simulate`` trains it in double precision.

    Args:
        input_shape: Shape of one input; it is flattened.
        num_classes: 0 for a regression, else >= 2.
        l2: lambda > 0. Choose it without looking at the peers' samples.

    Returns:
        The model; P = features, times the classes where there are more than two.
    """
    validate.number(l2=l2, above=0, why="certificates need a strongly convex objective")
    outputs, loss = head(num_classes)
    if num_classes == 2:
        outputs, loss = 1, "binary-logistic"
    module = _mlp_module(input_shape, (), outputs, bias=False)
    return FlatModel(module, loss, l2=l2, zero_start=True)


@models.register("mlp")
def mlp(
    input_shape: Sequence[int],
    num_classes: int,
    *,
    hidden: Sequence[int] = (64,),
    l2: float = 0.0,
    bias: bool = True,
    smooth: bool = False,
) -> FlatModel:
    """Multilayer perceptron: linear layers with ReLU between them.

    Args:
        input_shape: Shape of one input; it is flattened.
        num_classes: 0 for a regression, else >= 2.
        hidden: Widths of the hidden layers.
        l2: lambda >= 0.
        bias: Whether the layers have biases.
        smooth: Whether to use ``SmeLU`` instead of ReLU, so that gradients are
            Lipschitz.

    Returns:
        The model.
    """
    validate.of_type((list, tuple), hidden=hidden)
    for width in hidden:
        validate.integer(hidden=width, at_least=1)
    outputs, loss = head(num_classes)
    module = _mlp_module(input_shape, hidden, outputs, bias, smooth)
    return FlatModel(module, loss, l2=l2)


@models.register("small-cnn")
def small_cnn(
    input_shape: Sequence[int],
    num_classes: int,
    *,
    channels: Sequence[int] = (16, 32),
    l2: float = 0.0,
    bias: bool = True,
    smooth: bool = False,
) -> FlatModel:
    """Convolutional network: twice conv 3 x 3, max-pool 2 x 2, ReLU; one linear layer.

    Args:
        input_shape: (H, W), (C, H, W), or (H * H,) for a flattened square; H, W >= 4.
        num_classes: 0 for a regression, else >= 2.
        channels: Output channels of the two convolutions.
        l2: lambda >= 0.
        bias: Whether the layers have biases.
        smooth: Whether to use ``SmeLU`` and average pooling instead of ReLU and
            max-pooling, so that gradients are Lipschitz.

    Returns:
        The model.

    Raises:
        InvalidArgumentError: If ``channels`` does not have two entries.
    """
    validate.of_type((list, tuple), channels=channels)
    if len(channels) != 2:
        raise InvalidArgumentError(
            f"channels: must have two entries, got {validate.safe_repr(channels)}; one "
            "per convolution"
        )
    for count in channels:
        validate.integer(channels=count, at_least=1)
    image = image_shape(input_shape)
    features = channels[1] * (image[1] // 4) * (image[2] // 4)
    outputs, loss = head(num_classes)
    size = 9 * channels[0] * (image[0] + channels[1]) + features * outputs
    check_limit(PARAMETERS, size + sum(channels) + outputs, "model")
    module = nn.Sequential(
        AsImage(image),
        nn.Conv2d(image[0], channels[0], 3, padding=1, bias=bias),
        nn.AvgPool2d(2) if smooth else nn.MaxPool2d(2),
        smelu_or_relu(smooth),
        nn.Conv2d(channels[0], channels[1], 3, padding=1, bias=bias),
        nn.AvgPool2d(2) if smooth else nn.MaxPool2d(2),
        smelu_or_relu(smooth),
        nn.Flatten(),
        nn.Linear(features, outputs, bias=bias),
    )
    return FlatModel(module, loss, l2=l2)


@models.register("lenet5")
def lenet5(
    input_shape: Sequence[int], num_classes: int, *, l2: float = 0.0
) -> FlatModel:
    """LeNet-5 with ReLU and max-pooling, for small images.

    Two convolutions 5 x 5 with 6 and 16 channels, each followed by pooling 2 x 2; then
    linear layers with 120, 84 and the output units. The first convolution pads images
    below 32 pixels by 2, and the second those below 12.

    Args:
        input_shape: (H, W), (C, H, W), or (H * H,) for a flattened square; H, W >= 4.
        num_classes: 0 for a regression, else >= 2.
        l2: lambda >= 0.

    Returns:
        The model; with 10 classes P = 61,706 for (28, 28) and 62,006 for (3, 32, 32).
    """
    image = image_shape(input_shape)
    outputs, loss = head(num_classes)
    layers: list[nn.Module] = [AsImage(image)]
    channels, sides = image[0], image[1:]
    for width, padded_below in ((6, 32), (16, 12)):
        padding = 2 if min(image[1:]) < padded_below else 0
        conv = nn.Conv2d(channels, width, 5, padding=padding)
        layers += [conv, nn.MaxPool2d(2), nn.ReLU()]
        channels = width
        sides = (sides[0] // 2 + padding - 2, sides[1] // 2 + padding - 2)
    linears = _mlp_module((channels, *sides), (120, 84), outputs, bias=True)
    return FlatModel(nn.Sequential(*layers, *linears), loss, l2=l2)


def _mlp_module(
    input_shape: Sequence[int],
    hidden: Sequence[int],
    outputs: int,
    bias: bool,
    smooth: bool = False,
) -> nn.Sequential:
    """Return flatten and linear layers with a rectifier between them."""
    validate.of_type(bool, bias=bias, smooth=smooth)
    widths = [prod(_validate_input_shape(input_shape)), *hidden, outputs]
    size = sum(inner * outer + bias * outer for inner, outer in pairwise(widths))
    check_limit(PARAMETERS, size, "model")
    layers: list[nn.Module] = [nn.Flatten()]
    for depth, (inner, outer) in enumerate(pairwise(widths)):
        if depth:
            layers.append(smelu_or_relu(smooth))
        layers.append(nn.Linear(inner, outer, bias=bias))
    return nn.Sequential(*layers)


def head(num_classes: int) -> tuple[int, KnownLoss]:
    """Return the number of outputs and the loss that a task needs."""
    validate.integer(num_classes=num_classes, at_least=0)
    if num_classes == 1:
        raise InvalidArgumentError(
            "num_classes: must be 0 (regression) or >= 2, got 1; a task with one "
            "class has nothing to learn"
        )
    return (num_classes, "cross-entropy") if num_classes else (1, "squared-error")


def _validate_input_shape(input_shape: Sequence[int]) -> tuple[int, ...]:
    validate.of_type((list, tuple), input_shape=input_shape)
    for length in input_shape:
        validate.integer(input_shape=length, at_least=1)
    return tuple(input_shape)


def image_shape(input_shape: Sequence[int]) -> tuple[int, int, int]:
    """Return (C, H, W) of an image that may come without channels or flattened."""
    shape = _validate_input_shape(input_shape)
    if len(shape) == 1 and isqrt(shape[0]) ** 2 == shape[0]:
        shape = (isqrt(shape[0]),) * 2
    if len(shape) == 2:
        shape = (1, *shape)
    if len(shape) != 3 or min(shape[1:]) < 4:
        raise InvalidArgumentError(
            "input_shape: must be (H, W), (C, H, W) or (H * H,) with H, W >= 4, got "
            f"{validate.safe_repr(tuple(input_shape))}; use mlp for other data"
        )
    return shape[0], shape[1], shape[2]
