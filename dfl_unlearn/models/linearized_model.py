r"""A neural network's first-order expansion in its weights, as a convex model.

With the Jacobian J of the outputs in the weights at a fixed point :math:`\theta_s`,

.. math:: z(x; w) = f(x; \theta_s) + c(x)\,J(x)\,w, \qquad
    c(x) = \min(1, B / \|J(x)\|_2).

The parameters are the offset w. Outputs are affine in it, so a convex loss with an l2
term is strongly convex, and the constants of linear models hold with B in place of the
input norm (``docs/derivations.md`` D23).

References:
    Golatkar, Achille, Ravichandran, Polito and Soatto (2021), Mixed-privacy forgetting
    in deep networks [abstract] (the idea; the guarantee is derived here).
"""

import copy
from collections.abc import Mapping
from typing import Any, Literal, cast

import torch
from torch import Tensor, nn

from dfl_unlearn._core import validate
from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn._core.assumption import Assumption, Source, State
from dfl_unlearn.errors import InvalidArgumentError, UnsupportedModelError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.losses import KnownLoss
from dfl_unlearn.models.modules.dry_run import first_error_line
from dfl_unlearn.models.modules.explicit_generator_dropout import Dropout
from dfl_unlearn.models.modules.jacobian_norms import JacobianNorms, sample_digests
from dfl_unlearn.models.modules.jacobian_products import forward_mode_jvp, layerwise_jvp

Origin = Literal["no_data", "other_data", "unknown", "these_data"]
"""Provenance of the linearization point, best case first."""

NAME, OWN = "linearized", "own module"
"""Recipe names of a linearized model and of a network that is not from the zoo."""

_ORIGINS: dict[Origin, tuple[Source, State, str]] = {
    "no_data": ("set", "held", "random weights: they depend on no data"),
    "other_data": (
        "assumed",
        "held",
        "stated, not checked: these weights do not depend on the peers' samples",
    ),
    "unknown": (
        "assumed",
        "unknown",
        "the origin of these weights was not stated: linearized(..., saw=...)",
    ),
    "these_data": (
        "assumed",
        "violated",
        "these weights depend on the peers' samples; unlearning does not change that",
    ),
}


def implied_weight_provenance(condition: Assumption | None) -> Origin:
    """Return the provenance of the weights that a model's ``condition`` implies."""
    if condition is None or condition.source == "set":
        return "no_data"
    if condition.state == "unknown":
        return "unknown"
    return "other_data" if condition.state == "held" else "these_data"


class LinearizationPoint:
    """A neural network at fixed weights; immutable and shared by copies of a model.

    ``module`` is the network in float64, without dropout. ``norms`` computes per-sample
    Jacobian norms, and ``products`` the outputs and a Jacobian-vector product.
    """

    def __init__(self, network: FlatModel, point: Tensor) -> None:
        """Store the network at the given weights, shape ``(P,)``."""
        self.module = copy.deepcopy(network._module).cpu().double().eval()
        weights = network.named(point.double())
        for name, parameter in self.module.named_parameters():
            parameter.requires_grad_(False).copy_(weights[name])
        for layer in self.module.modules():
            if isinstance(layer, Dropout):
                layer.rate = 0.0
        known = network.structure is not None or network.is_plain_cnn
        self.products = layerwise_jvp if known else forward_mode_jvp
        self.norms = JacobianNorms(self.module, batched=known)

    def __deepcopy__(self, memo: dict[int, Any]) -> LinearizationPoint:
        """Return itself, so that the cached norms are shared."""
        return self


class _LinearizedModule(nn.Module):
    """The expansion as a module whose parameters are the weight offsets."""

    def __init__(self, network: FlatModel, point: Tensor, bound: float) -> None:
        super().__init__()
        self.expansion = LinearizationPoint(network, point)
        self.bound = bound
        self.change = copy.deepcopy(network._module)
        self.register_buffer("point", point)  # so that exports are complete

    def factors(self, inputs: Tensor) -> Tensor:
        return (self.bound / self.expansion.norms(inputs)).clamp_max(1.0)

    def forward(self, inputs: Tensor) -> Tensor:
        at = self.expansion
        value, moved = at.products(at.module, self.change, inputs)
        return (value + self.factors(inputs)[:, None] * moved).to(inputs.dtype)


class LinearizedModel(FlatModel):
    """A neural network linearized in all its weights; created by ``linearized``.

    The parameters are the weight offsets, named ``change.<original name>`` and
    initialized to 0.

    Attributes:
        network: The original network.
        point: The linearization point, shape ``(P,)``.
        origin: Provenance of that point and of the network's constants.
        made_from: The arguments from which ``linearized`` computed point and bound.
    """

    cpu_only = "linearized networks"
    jacobian_bound: float
    made_from: tuple[object, ...] | None = None

    def __init__(
        self,
        network: FlatModel,
        point: Tensor,
        *,
        l2: float,
        bound: float,
        origin: Origin,
        public: Tensor | None = None,
    ) -> None:
        """Linearize a network; ``public`` holds the inputs that trained the point."""
        validate.number(above=0, l2=l2, bound=bound)
        validate.one_of(tuple(_ORIGINS), origin=origin)
        self.network, self.point = network, point.detach().cpu().clone()
        super().__init__(
            _LinearizedModule(network, self.point, float(bound)),
            cast(KnownLoss, network.loss_name),
            l2=l2,
            batch_norm="freeze",
            zero_start=True,
        )
        self.drops = self.random = False
        if network.structure is None:
            self.rows_at_a_time = 128  # keeps float64 activations in cache
        self.jacobian_bound, self.origin = float(bound), origin
        self._public = frozenset(() if public is None else _digests(public))
        source, state, note = _ORIGINS[origin]
        self.condition = Assumption(
            name="point of linearization",
            value=origin.replace("_", " "),
            source=source,
            state=state,
            note=note,
        )
        made = dict(network.recipe or {"use": OWN})
        self.recipe = {
            "use": NAME,
            "network": made.pop("use"),
            **{f"network_{name}": value for name, value in made.items()},
            "l2": self.l2,
            "bound": self.jacobian_bound,
            "origin": origin,
        }

    def _architecture(self) -> dict[str, object]:
        computed = self.point, self.jacobian_bound, self._public
        return {
            "network": self.network,
            "linearization": (self.origin, self.made_from or computed),
            "jacobian_bound": None,
        }

    @property
    def convex(self) -> bool:
        """True: outputs are affine in the parameters, and the loss is built in."""
        return True

    def constants(
        self, radius: float, clip_norm: float | None = None
    ) -> Mapping[str, Assumption]:
        """Return the constants of a linear model with radius ``jacobian_bound``.

        See ``FlatModel.constants``. Only ``clip_norm`` is used: the network's outputs
        are unbounded, so a squared error has a gradient bound only with clipping.
        """
        return super().constants(self.jacobian_bound, clip_norm)

    def factors(self, inputs: Tensor) -> Tensor:
        """Return the clipping factors c(x) of inputs ``(B, ...)``, shape ``(B,)``."""
        tangent = cast(_LinearizedModule, self._module)
        parts = inputs.split(self.rows_at_a_time)
        return torch.cat(
            [tangent.factors(as_float_inputs(x, torch.float64)) for x in parts]
        )

    def check_data(
        self, inputs: Tensor, num_classes: int, labels: Tensor | None = None
    ) -> None:
        """Check that the data fit the network and contain no public samples.

        Without ``labels``, the search for public samples is skipped.

        Raises:
            UnsupportedModelError: If torch cannot linearize the network in float64.
            InvalidArgumentError: If a sample was used to train the point.
        """
        self.network.check_data(inputs, num_classes, labels)
        tangent = cast(_LinearizedModule, self._module)
        at = tangent.expansion
        try:
            self.outputs(torch.zeros(self.size), inputs[:2])
            rows = as_float_inputs(inputs[:2], torch.float64)
            found = str(at.products(at.module, at.module, rows)[1].dtype)
        except RuntimeError as error:
            found = first_error_line(error)
        if found != str(torch.float64):
            raise UnsupportedModelError(
                "model: must be one that torch.func.jvp differentiates in float64, "
                f"got {found!r}; remove hard-coded dtypes and unsupported layers, or "
                "train a head on its frozen features"
            )
        if labels is not None and self._public and self.origin != "these_data":
            parts = inputs.split(self.rows_at_a_time)
            if same := sum(key in self._public for x in parts for key in _digests(x)):
                raise InvalidArgumentError(
                    f"public: must be samples that no peer holds, got {same} of the "
                    "peers' among them, which could not be unlearned; remove them, "
                    "or pass saw='these_data', which makes certificates heuristic"
                )


def _digests(inputs: Tensor) -> list[bytes]:
    return sample_digests(as_float_inputs(inputs, torch.float32))
