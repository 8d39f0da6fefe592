"""A class-conditional image generator, trained by flow matching.

An image x in [-1, 1] is mixed with noise e ~ N(0, I) at a time t ~ U(0, 1), which gives
``z = (1 - t) x + t e``. The denoiser f predicts x from z, t and the class c. The loss
of a sample is the mean over its pixels of ``(f(z, t, c) - x)^2``. Evaluation averages
it over four times, with the same noise for all samples and models.

The velocity of z is ``(z - x) / t``. Sampling follows it from pure noise at t = 1 to
t = 0, by K Euler steps with the prediction in place of x.
"""

from collections.abc import Mapping, Sequence
from math import prod
from typing import TYPE_CHECKING, Any, NoReturn, cast, get_args

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn import functional

from dfl_unlearn._core import validate
from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn._core.run_size_limits import PARAMETERS, check_limit
from dfl_unlearn.errors import InvalidArgumentError, UnsupportedModelError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.losses import OwnScore
from dfl_unlearn.models.modules.dry_run import first_error_line
from dfl_unlearn.models.modules.explicit_generator_dropout import (
    training_mode_if_dropout,
)
from dfl_unlearn.models.modules.initialization import Start
from dfl_unlearn.models.modules.pretraining_assumptions import Saw
from dfl_unlearn.models.zoo import image_shape, models
from dfl_unlearn.rng import RngTree

if TYPE_CHECKING:
    from dfl_unlearn.data.peer_data import PeerData

SCORING_TIMES = (0.2, 0.4, 0.6, 0.8)
SAMPLING_STEPS = 12

Shape = tuple[int, int, int]


class Denoiser(nn.Module):
    """The default denoiser: an MLP with a class embedding and one residual layer."""

    def __init__(self, pixels: int, classes: int, width: int) -> None:
        """Create the layers."""
        super().__init__()
        self.label = nn.Embedding(classes, width)
        self.first = nn.Linear(pixels + 1, width)
        self.middle = nn.Linear(width, width)
        self.last = nn.Linear(width, pixels)

    def forward(self, noisy: Tensor, time: Tensor, labels: Tensor) -> Tensor:
        """Return the predicted images, in the shape of ``noisy``."""
        # On this scale, the time stands out among the many pixels.
        inputs = torch.cat([noisy.flatten(1), 8 * time[:, None] - 4], dim=1)
        hidden = functional.silu(self.first(inputs) + self.label(labels))
        hidden = hidden + functional.silu(self.middle(hidden))
        return cast(Tensor, self.last(hidden).view_as(noisy))


class FlowMatching(nn.Module):
    """Maps the rows of ``ImageGenerator.module_inputs`` to their losses ``(B,)``."""

    def __init__(self, denoiser: nn.Module, shape: Shape) -> None:
        """Store the denoiser and the shape (C, H, W) of its images."""
        super().__init__()
        self.denoiser, self.shape = denoiser, shape

    def forward(self, rows: Tensor) -> Tensor:
        """Return the losses; only training mode draws fresh times and noise."""
        images, labels = rows[:, :-1].view(-1, *self.shape), rows[:, -1].long()

        def losses(time: Tensor, noise: Tensor) -> Tensor:
            predicted = self.denoiser(_mixed(images, time, noise), time, labels)
            return cast(Tensor, (predicted - images).square().flatten(1).mean(1))

        if self.training:
            return losses(*_times_and_noise(images, torch.default_generator))
        noises = _seeded_noise((len(SCORING_TIMES), *self.shape), 0).to(images)
        times = [images.new_full(labels.shape, time) for time in SCORING_TIMES]
        return torch.stack(list(map(losses, times, noises, strict=True))).mean(0)


class ImageGenerator(FlatModel):
    """A model that draws images of a given class; create it with ``for_data``.

    It predicts no labels, so a run is scored by its loss. An outcome also has the
    metrics ``forget-drawn`` and ``retain-frechet``, and the plot ``pictures``.

    Attributes:
        shape: (C, H, W) of the generated images.
        classes: The number of classes.

    Example:
        >>> from dfl_unlearn import ImageGenerator, PeerData, simulate
        >>> data = PeerData.load("digits", peers=4)
        >>> model = ImageGenerator.for_data(data)
        >>> run = simulate("ring", data, model, rounds=2)
        >>> tuple(model.generate(run.state.params[0], [4, 4, 7]).shape)
        (3, 1, 8, 8)
    """

    generates = True
    cpu_only = "image generators"
    own_score = OwnScore("loss", of_classes=True)

    def __init__(
        self, denoiser: nn.Module, source: Shape, classes: int, side: int | None
    ) -> None:
        """Wrap a denoiser, for images of the shape ``source``; see ``for_data``."""
        validate.of_type(nn.Module, denoiser=denoiser)
        if any(getattr(x, "track_running_stats", False) for x in denoiser.modules()):
            raise UnsupportedModelError(
                "denoiser: must have no running statistics, got batch normalization; "
                "use nn.GroupNorm"
            )
        self._source, self.shape = source, _generated_shape(source, classes, side)
        self.classes = classes
        super().__init__(FlowMatching(denoiser, self.shape), _losses_unchanged)
        self.notes_dropout()

    @staticmethod
    def for_data(
        data: "PeerData",
        *,
        side: int | None = None,
        denoiser: nn.Module | None = None,
        start: Start = "own",
        saw: Saw | None = None,
    ) -> "ImageGenerator":
        """Return a generator for the shape and the classes of a dataset.

        Args:
            data: Images with one class each, as uint8 or as floats in [0, 1], of shape
                (H, W), (C, H, W) or (H * H,).
            side: Height and width to which the images are reduced by averaging; None
                keeps their size.
            denoiser: A module that takes noisy images ``(B, C, H, W)``, their times
                ``(B,)`` in [0, 1] and their classes ``(B,)``, and predicts the clean
                images on the scale [-1, 1]. None is a small MLP, which is
                ``image-generator`` in the zoo.
            start: For a ``denoiser``, as in ``FlatModel.from_module``.
            saw: Likewise.

        Returns:
            The generator.
        """
        source, classes = image_shape(data.store.inputs.shape[1:]), data.num_classes
        validate.one_of(get_args(Start), start=start)
        validate.one_of((*get_args(Saw), None), saw=saw)
        if denoiser is None:
            return image_generator(source, classes, side=side)
        model = ImageGenerator(denoiser, source, classes, side)
        model.saw = saw
        if start == "own":
            model.start = model._flat_values(model._module)
        _ = model.condition, model._constants  # before calls leave caches in the module
        return model

    @torch.no_grad()
    def generate(
        self,
        params: Tensor,
        labels: Sequence[int] | Tensor,
        *,
        seed: int = 0,
        steps: int = SAMPLING_STEPS,
    ) -> Tensor:
        """Draw one image for each label.

        Args:
            params: One peer's parameters ``(P,)``, such as ``run.state.params[0]`` or
                ``outcome.state.params[0]``.
            labels: B class indices.
            seed: Seed of the noise, which does not depend on the parameters.
            steps: K, the number of Euler steps.

        Returns:
            Shape ``(B, C, H, W)``, with values in [0, 1].

        Raises:
            InvalidArgumentError: If the labels are no class indices.
        """
        self._check_params(params)
        validate.integer(steps=steps, at_least=1)
        given, asked = labels, torch.as_tensor(labels)
        is_class = torch.isin(asked.long(), torch.arange(self.classes))
        if asked.ndim != 1 or asked.is_floating_point() or not is_class.all():
            raise InvalidArgumentError(
                f"labels: must be a list of integers from 0 to {self.classes - 1}, got "
                f"{validate.safe_repr(given)}; give one class index for each image"
            )
        named = self.named(params)
        images = _seeded_noise((len(asked), *self.shape), seed).to(params)
        for k in range(steps, 0, -1):
            time = images.new_full(asked.shape, k / steps)
            predicted = self._denoised(named, images, time, asked.long()).clamp(-1, 1)
            images = images + (predicted - images) / k
        return ((images + 1) / 2).clamp(0, 1)

    def images(self, inputs: Tensor) -> Tensor:
        """Return a dataset's inputs in the shape and on the scale of ``generate``."""
        dtype = inputs.dtype if inputs.is_floating_point() else torch.float32
        images = as_float_inputs(inputs, dtype).reshape(-1, *self._source)
        if self.shape == self._source:
            return images
        return functional.adaptive_avg_pool2d(images, self.shape[1:])

    def module_inputs(self, features: Tensor, labels: Tensor) -> Tensor:
        """Return the pixels in [-1, 1], with the class as the last column."""
        pixels = 2 * self.images(features).flatten(1) - 1
        return torch.cat([pixels, labels[:, None].to(pixels)], dim=1)

    def steering_loss(
        self,
        named: Mapping[str, Tensor],
        original: Tensor,
        *,
        inputs: Tensor,
        labels: Tensor,
        targets: Tensor,
        generator: torch.Generator,
    ) -> Tensor:
        """Return the mean of ``(f(z, t, label) - f_original(z, t, target))^2``."""
        images = 2 * self.images(inputs).to(original) - 1
        time, noise = _times_and_noise(images, generator)
        noisy = _mixed(images, time, noise)
        with torch.no_grad():
            wanted = self._denoised(self.named(original), noisy, time, targets)
        with training_mode_if_dropout(self._module, images.device):
            predicted = self._denoised(named, noisy, time, labels)
        return functional.mse_loss(predicted, wanted)

    def outputs(self, *arguments: Any, **options: Any) -> NoReturn:
        """Refuse, since a generator computes nothing from an image alone.

        Raises:
            UnsupportedModelError: Always.
        """
        raise UnsupportedModelError(
            "model: must give predictions, got an image generator; use its generate "
            "or its sample_losses"
        )

    named_logits = predict_all = outputs

    def check_data(
        self, inputs: Tensor, num_classes: int, labels: Tensor | None = None
    ) -> None:
        """Check before training that the images, the classes and the denoiser fit.

        Raises:
            InvalidArgumentError: If they do not.
        """
        given = image_shape(inputs.shape[1:]), num_classes
        if given != (self._source, self.classes):
            raise InvalidArgumentError(
                f"model: must be for images and classes {given} like the data, got "
                f"{(self._source, self.classes)}; use ImageGenerator.for_data(data)"
            )
        if labels is not None and labels.ndim != 1:
            raise InvalidArgumentError(
                "data: must have one class per image for a generator, got labels of "
                f"shape {tuple(labels.shape)}; keep one column"
            )
        low, high = map(float, inputs.aminmax())
        if inputs.dtype != torch.uint8 and not 0 <= low <= high <= 1:
            raise InvalidArgumentError(
                f"data: must be uint8 or lie in [0, 1] for a generator, got "
                f"{low:g} to {high:g}; rescale the images, and do not standardize them"
            )
        self._check_denoiser()

    def _check_denoiser(self) -> None:
        noisy, named = torch.zeros(2, *self.shape), self.named(torch.zeros(self.size))
        labels = torch.tensor([0, self.classes - 1])
        try:
            got: object = self._denoised(named, noisy, torch.ones(2), labels).shape
        except Exception as error:  # from the user's module
            got = first_error_line(error)
        if got != noisy.shape:
            raise InvalidArgumentError(
                f"denoiser: must return images of shape {tuple(noisy.shape)}, got "
                f"{got}; its forward takes such images, their times and their classes "
                f"from 0 to {self.classes - 1}"
            )

    def _denoised(self, named: Mapping[str, Tensor], *inputs: Tensor) -> Tensor:
        constants = {
            name: value.to(inputs[0]) if value.is_floating_point() else value
            for name, value in self._buffers.items()
        }
        values = {**named, **constants}
        own = {name.removeprefix("denoiser."): value for name, value in values.items()}
        denoiser = self._module.get_submodule("denoiser")
        return cast(Tensor, functional_call(denoiser, own, inputs))

    def _architecture(self) -> dict[str, Any]:
        return {"module": self._module, "images": (self._source, self.shape)}

    def __repr__(self) -> str:
        """Return the images' shape, the classes and the size in one line."""
        shape, size = " x ".join(map(str, self.shape)), self.num_parameters
        return f"ImageGenerator({shape}, {self.classes} classes, {size:,} parameters)"


@models.register("image-generator")
def image_generator(
    input_shape: Sequence[int],
    num_classes: int,
    *,
    side: int | None = None,
    width: int = 256,
) -> ImageGenerator:
    """Class-conditional image generator whose denoiser is an MLP.

    Args:
        input_shape: (H, W), (C, H, W), or (H * H,) for a flattened square; H, W >= 4.
        num_classes: >= 2.
        side: Height and width of the generated images; None keeps those of the data.
        width: Width of the denoiser's two hidden layers.

    Returns:
        The ``ImageGenerator``.
    """
    validate.integer(width=width, at_least=1)
    source = image_shape(input_shape)
    pixels = prod(_generated_shape(source, num_classes, side))
    check_limit(PARAMETERS, width * (2 * pixels + num_classes + width), "model")
    denoiser = Denoiser(pixels, num_classes, width)
    return ImageGenerator(denoiser, source, num_classes, side)


def _generated_shape(source: Shape, classes: int, side: int | None) -> Shape:
    if classes < 2:
        raise UnsupportedModelError(
            f"data: must have at least 2 classes for a generator, got {classes}; give "
            "each image a class as an int64 label"
        )
    if side is None:
        return source
    validate.integer(side=side, at_least=2, at_most=min(source[1:]))
    return source[0], side, side


def _losses_unchanged(losses: Tensor, labels: Tensor) -> Tensor:
    return losses


def _seeded_noise(shape: tuple[int, ...], seed: int) -> Tensor:
    return torch.randn(shape, generator=RngTree(seed).torch("dropout"))


def _times_and_noise(images: Tensor, generator: torch.Generator) -> tuple[Tensor, ...]:
    time = torch.rand(len(images), generator=generator)
    return time.to(images), torch.randn(images.shape, generator=generator).to(images)


def _mixed(images: Tensor, time: Tensor, noise: Tensor) -> Tensor:
    share = time.view(-1, 1, 1, 1)
    return (1 - share) * images + share * noise
