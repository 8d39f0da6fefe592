"""Ghost clipping: clipped gradient sums from layer inputs and output gradients.

A sample's gradient in a linear layer is the outer product of these two, so its norm and
the weighted sum over samples need no per-sample gradient. In a convolution it is one
matrix product. Both formulas come from Opacus.

Opacus's wrapper calls the module on entire batches and assumes that it treats samples
independently and uses every weight once. Here ``vmap`` calls it on each sample
separately, and parameters that the formulas do not cover get per-sample gradients from
autograd. One sample therefore changes the sum by at most the clipping norm, for any
module.

References:
    Li, Tramer, Liang and Hashimoto (2022), Large language models can be strong
    differentially private learners.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial

import torch
from torch import Tensor, nn
from torch.func import grad_and_value, vmap

from dfl_unlearn._core.opacus_import import load_opacus
from dfl_unlearn.engine.kernels.autograd import ClippedGradient, Named, clipping_factors
from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.loop_fallback import batched_or_looped
from dfl_unlearn.models.modules.explicit_generator_dropout import dropout_enabled
from dfl_unlearn.rng import RngTree

_CONVOLUTIONS = (nn.Conv1d, nn.Conv2d)
_LEAST_SIZE = 2**15  # measured: no gain at 20,000 parameters, a clear one at 75,000


def benefits_from_ghost_clipping(model: FlatModel) -> bool:
    """Return whether a model has convolutions and is large enough to benefit."""
    if model.size < _LEAST_SIZE:
        return False
    return any(
        type(layer) in _CONVOLUTIONS
        for layer in _linear_and_conv_layers(model).values()
    )


class GhostGradient:
    """Equivalent to ``ClippedGradient`` up to rounding, using ghost clipping.

    ``layers`` holds the layers covered by the formulas, keyed by parameter-name prefix.
    """

    def __init__(
        self, model: FlatModel, clip_norm: float, *, x: Tensor, y: Tensor
    ) -> None:
        """Trace how the module uses its layers.

        ``x`` is a float batch of one sample and ``y`` its label; only shapes matter.
        """
        formulas = load_opacus().grad_sample
        self._of_convolution = formulas.conv.compute_conv_grad_sample
        self._norms_of_linear = formulas.linear.compute_linear_norm_sample
        self._model, self._clip_norm = model, clip_norm
        plain = _linear_and_conv_layers(model)
        self._zeros = _covered_layer_zero_outputs(model, plain, x, y)
        self.layers = {prefix: plain[prefix] for prefix in self._zeros}
        covered = {
            name
            for prefix, layer in self.layers.items()
            for name in _parameters(prefix, layer)
        }
        self._others = [name for name in model.segments if name not in covered]

    def __call__(
        self, row: Tensor, x: Tensor, y: Tensor, weights: Tensor, out: Tensor
    ) -> Tensor:
        """Write the gradient and return the loss; see ``PeerGradient``."""
        arguments = row, x, y, weights, out
        return batched_or_looped(
            self._model,
            partial(self._without_per_sample_gradients, *arguments),
            partial(ClippedGradient(self._model, self._clip_norm), *arguments),
        )

    def _without_per_sample_gradients(
        self, row: Tensor, x: Tensor, y: Tensor, weights: Tensor, out: Tensor
    ) -> Tensor:
        named = self._model.named(row)
        others = {name: named[name] for name in self._others}
        (back, each), (losses, read) = vmap(
            grad_and_value(
                partial(self._sample_loss_and_inputs, named),
                argnums=(0, 1),
                has_aux=True,
            ),
            in_dims=(None, None, 0, 0),
            randomness="different",
        )(self._zeros, others, x, y)
        norms, linears = [], []
        for prefix, layer in self.layers.items():
            # Opacus extracts patches assuming the strides of a contiguous image.
            given = layer, [read[prefix].contiguous()], back[prefix]
            own = _parameters(prefix, layer)
            if type(layer) is nn.Linear:
                found = self._norms_of_linear(*given)
                norms += [found[parameter] for parameter in own.values()]
                linears.append(prefix)
            else:
                found = self._of_convolution(*given)
                each |= {name: found[parameter] for name, parameter in own.items()}
        each = {name: part.reshape(len(x), -1).to(out) for name, part in each.items()}
        norms += [part.norm(dim=1) for part in each.values()]
        whole = torch.stack(norms).norm(dim=0)
        shares = weights * clipping_factors(whole, self._clip_norm)
        sums = self._model.named(out)
        for name, part in each.items():
            torch.mv(part.T, shares, out=sums[name].view(-1))
        for prefix in linears:
            shared = shares[:, None] * back[prefix]
            torch.mm(shared.T, read[prefix].to(out), out=sums[f"{prefix}weight"])
            if f"{prefix}bias" in sums:
                torch.sum(shared, dim=0, out=sums[f"{prefix}bias"])
        loss: Tensor = losses @ weights
        return loss

    def _sample_loss_and_inputs(
        self, named: Named, added: Named, others: Named, x: Tensor, y: Tensor
    ) -> tuple[Tensor, Named]:
        """Return one sample's loss and the layers' inputs.

        ``added`` holds zeros that are added to the layers' outputs; their gradients are
          the output gradients.
        """
        read = []

        def see(prefix: str, given: tuple[Tensor, ...], output: Tensor) -> Tensor:
            read.append((prefix, given[0][0].detach()))
            return output + added[prefix]

        with _intercept_layer_outputs(self.layers, see):
            loss = self._model.named_losses(named | others, x[None], y[None])[0]
        if sorted(prefix for prefix, _ in read) != sorted(self.layers):
            raise UnsupportedModelError(
                "model: must call the same layers in every step for the kernel "
                "ghost, got layers that differ from the first step; use kernel='loop'"
            )
        return loss, dict(read)


def _linear_and_conv_layers(model: FlatModel) -> dict[str, nn.Module]:
    """Return the trainable linear and standard convolution layers, by prefix."""
    found = {}
    for name, layer in model.modules():
        prefix = f"{name}." if name else ""
        plain = type(layer) is nn.Linear or (
            type(layer) in _CONVOLUTIONS
            and isinstance(layer, _CONVOLUTIONS)  # for the type checker
            and (layer.groups, layer.padding_mode) == (1, "zeros")
        )
        own = set(_parameters(prefix, layer))
        usual = own - {f"{prefix}bias"} == {f"{prefix}weight"}
        unpatched = "forward" not in vars(layer)
        if plain and usual and unpatched and own <= model.segments.keys():
            found[prefix] = layer
    return found


def _parameters(prefix: str, layer: nn.Module) -> Named:
    return {prefix + name: each for name, each in layer.named_parameters(recurse=False)}


@torch.enable_grad()
def _covered_layer_zero_outputs(
    model: FlatModel, layers: Mapping[str, nn.Module], x: Tensor, y: Tensor
) -> Named:
    """Return zeros shaped like one sample's output for each covered layer.

    A layer is covered if it is called once, on one vector or image, and nothing else
    reads its parameters: after detaching all layers' outputs, no path in the graph
    reaches them.
    """
    calls: dict[str, list[Tensor]] = {prefix: [] for prefix in layers}
    ends = [x.new_zeros((), requires_grad=True)]

    def see(prefix: str, given: tuple[Tensor, ...], output: Tensor) -> Tensor:
        if not given:  # called by keyword; the layer stays in the graph
            return output
        calls[prefix].append(output)
        ends.append(given[0].sum())
        return output.detach().clone()

    named = {
        name: x.new_zeros(segment.shape, requires_grad=True)
        for name, segment in model.segments.items()
    }
    with (
        _intercept_layer_outputs(layers, see),
        dropout_enabled(RngTree(0).torch("dropout")),
    ):
        ends.append(model.named_losses(named, x, y).sum())
    paths = torch.autograd.grad(
        torch.stack(ends).sum(), list(named.values()), allow_unused=True
    )
    reached = {name for name, to in zip(named, paths, strict=True) if to is not None}
    return {
        prefix: torch.zeros_like(outputs[0][0])
        for prefix, outputs in calls.items()
        if len(outputs) == 1
        and (len(outputs[0]), outputs[0].ndim) == (1, named[f"{prefix}weight"].ndim)
        and reached.isdisjoint(_parameters(prefix, layers[prefix]))
    }


@contextmanager
def _intercept_layer_outputs(
    layers: Mapping[str, nn.Module],
    see: Callable[[str, tuple[Tensor, ...], Tensor], Tensor],
) -> Iterator[None]:
    """Replace each layer's output by ``see(prefix, inputs, output)`` in a block."""

    def hook(
        prefix: str, _: nn.Module, given: tuple[Tensor, ...], out: Tensor
    ) -> Tensor:
        return see(prefix, given, out)

    with ExitStack() as hooks:
        for prefix, layer in layers.items():
            handle = layer.register_forward_hook(partial(hook, prefix), prepend=True)
            hooks.enter_context(handle)
        yield
