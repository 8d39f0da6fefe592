r"""A network's first-order expansion in all of its weights, as a convex model.

With the Jacobian J of the outputs in the weights at a fixed point :math:`\theta_s`,

.. math:: z(x; w) = f(x; \theta_s) + c(x)\,J(x)\,w, \qquad
    c(x) = \min(1, B / \|J(x)\|_2).

The parameters are the change w. Outputs are affine in it, so a convex loss with an l2
term is strongly convex, and the constants of linear models hold with B for the norm of
the inputs (``docs/derivations.md`` D23).

References:
    Golatkar, Achille, Ravichandran, Polito and Soatto (2021), Mixed-privacy forgetting
    in deep networks [abstract] (the idea; the claim here is derived on its own).
"""

import copy
from collections.abc import Mapping
from typing import Any, Literal, cast

import torch
from torch import Tensor, nn

from dfl_unlearn._base import validate
from dfl_unlearn._base.arrays import as_features
from dfl_unlearn._base.assumption import Assumption, Source, State
from dfl_unlearn.errors import InvalidArgumentError, UnsupportedModelError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.losses import KnownLoss
from dfl_unlearn.models.modules.dropout import Dropout
from dfl_unlearn.models.modules.jacobian_norms import JacobianNorms, row_digests
from dfl_unlearn.models.modules.jacobian_products import by_forward_mode, by_layers
from dfl_unlearn.models.modules.trial import brief

Origin = Literal["no_data", "other_data", "unknown", "these_data"]
"""What the point of linearization was made from, the best case first."""

NAME, OWN = "linearized", "own module"
"""What a recipe calls such a model, and a network that is none of the zoo's."""

_ORIGINS: dict[Origin, tuple[Source, State, str]] = {
    "no_data": ("set", "held", "drawn weights: no rows went into them"),
    "other_data": (
        "assumed",
        "held",
        "stated, not checked: none of the peers' rows went into these weights",
    ),
    "unknown": (
        "assumed",
        "unknown",
        "nobody said what these weights were made from: linearized(..., saw=...)",
    ),
    "these_data": (
        "assumed",
        "violated",
        "rows of the peers went into these weights and stay whatever is forgotten",
    ),
}


def said(condition: Assumption | None) -> Origin:
    """Return what a model's ``condition`` says of its weights."""
    if condition is None or condition.source == "set":
        return "no_data"
    if condition.state == "unknown":
        return "unknown"
    return "other_data" if condition.state == "held" else "these_data"


class Expansion:
    """A network at fixed weights; constant, so that copies of a model share it.

    Attributes:
        module: The network in float64, without dropout.
        norms: Gives the norms of rows' Jacobians.
        products: Gives outputs and the Jacobian times a change.
    """

    def __init__(self, network: FlatModel, point: Tensor) -> None:
        """Take the network and its weights, shape ``(P,)``."""
        self.module = copy.deepcopy(network._module).cpu().double().eval()
        weights = network.named(point.double())
        for name, parameter in self.module.named_parameters():
            parameter.requires_grad_(False).copy_(weights[name])
        for layer in self.module.modules():
            if isinstance(layer, Dropout):
                layer.rate = 0.0
        known = network.structure is not None or network.convolutions is not None
        self.products = by_layers if known else by_forward_mode
        self.norms = JacobianNorms(self.module, batched=known)

    def __deepcopy__(self, memo: dict[int, Any]) -> "Expansion":
        """Return itself, with the norms that it has computed."""
        return self


class _Tangent(nn.Module):
    """The expansion as a module whose parameters are the change of the weights."""

    def __init__(self, network: FlatModel, point: Tensor, bound: float) -> None:
        super().__init__()
        self.expansion = Expansion(network, point)
        self.bound = bound
        self.change = copy.deepcopy(network._module)
        self.register_buffer("point", point)  # so that an exported model is whole

    def factors(self, inputs: Tensor) -> Tensor:
        return (self.bound / self.expansion.norms(inputs)).clamp_max(1.0)

    def forward(self, inputs: Tensor) -> Tensor:
        at = self.expansion
        value, moved = at.products(at.module, self.change, inputs)
        return (value + self.factors(inputs)[:, None] * moved).to(inputs.dtype)


class LinearizedModel(FlatModel):
    """A network that is linear in a change of all its weights; made by ``linearized``.

    Parameters are that change, named ``change.<the network's name>``, and start at 0.

    Attributes:
        network: The ordinary network.
        point: Its weights where it is linearized, shape ``(P,)``.
        origin: What these, and the network's constants, were made from.
    """

    cpu_only = "linearized networks"
    jacobian_bound: float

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
        """Expand a network; ``public`` are inputs that went into the point."""
        validate.number(above=0, l2=l2, bound=bound)
        validate.one_of(tuple(_ORIGINS), origin=origin)
        self.network, self.point = network, point.detach().cpu().clone()
        super().__init__(
            _Tangent(network, self.point, float(bound)),
            cast(KnownLoss, network.loss_name),
            l2=l2,
            batch_norm="freeze",
            zero_start=True,
        )
        self.drops = self.random = False
        if network.structure is None:
            self.rows_at_a_time = 128  # float64 activations and their changes, in cache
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

    @property
    def convex(self) -> bool:
        """True: outputs are affine in the parameters, and the loss is a known one."""
        return True

    def constants(
        self,
        radius: float,
        clip_norm: float | None = None,
        *,
        param_norm: float | None = None,
        label_bound: float | None = None,
    ) -> Mapping[str, Assumption]:
        """Return a linear model's constants for ``jacobian_bound``, whatever the rows.

        Args:
            radius: Not used.
            clip_norm: Norm to which training clips per-sample gradients, or None.
            param_norm: Not used: nothing bounds the network's own outputs, so that a
                squared error has no gradient bound but by clipping.
            label_bound: Likewise.

        Returns:
            As ``FlatModel.constants``.
        """
        return super().constants(self.jacobian_bound, clip_norm)

    def factors(self, inputs: Tensor) -> Tensor:
        """Return c(x) of rows ``(B, ...)``, shape ``(B,)``: 1 within the bound."""
        tangent = cast(_Tangent, self._module)
        parts = inputs.split(self.rows_at_a_time)
        return torch.cat(
            [tangent.factors(as_features(x, torch.float64)) for x in parts]
        )

    def check_data(
        self, inputs: Tensor, num_classes: int, labels: Tensor | None = None
    ) -> None:
        """Refuse data that the network does not take, or with public rows in them.

        Args:
            inputs: Shape ``(R, ...)``.
            num_classes: Of the labels; 0 is a regression.
            labels: Shape ``(R,)``, or None for a brief look.

        Raises:
            UnsupportedModelError: If torch cannot linearize the network in float64.
            InvalidArgumentError: If a row went into the point.
        """
        self.network.check_data(inputs, num_classes, labels)
        tangent = cast(_Tangent, self._module)
        at = tangent.expansion
        try:
            self.outputs(torch.zeros(self.size), inputs[:2])
            rows = as_features(inputs[:2], torch.float64)
            found = str(at.products(at.module, at.module, rows)[1].dtype)
        except RuntimeError as error:
            found = brief(error)
        if found != str(torch.float64):
            raise UnsupportedModelError(
                "model: must be one that torch.func.jvp differentiates in float64, got "
                f"{found!r}; take fixed types and such layers out of it, or train a "
                "head on its frozen features"
            )
        if labels is not None and self._public and self.origin != "these_data":
            parts = inputs.split(self.rows_at_a_time)
            if same := sum(key in self._public for x in parts for key in _digests(x)):
                raise InvalidArgumentError(
                    f"public: must be rows that no peer holds, got {same} of the "
                    "peers' among them, where no request reaches them; take them out, "
                    "or say saw='these_data', which makes claims heuristic"
                )


def _digests(inputs: Tensor) -> list[bytes]:
    return row_digests(as_features(inputs, torch.float32))
