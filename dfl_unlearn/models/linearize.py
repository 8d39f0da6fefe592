"""Linearization of a neural network: the expansion point and its provenance."""

from dataclasses import dataclass
from hashlib import sha256
from typing import Any, get_args

import torch
from torch import Tensor, nn

from dfl_unlearn._core import validate
from dfl_unlearn._core.arrays import as_float_inputs, raw_bytes
from dfl_unlearn._core.optimizer_step import step_optimizer
from dfl_unlearn.errors import InvalidArgumentError, UnsupportedModelError
from dfl_unlearn.models.as_model import as_model
from dfl_unlearn.models.flat import FlatModel, LabelledSamples
from dfl_unlearn.models.linearized_model import (
    LinearizationPoint,
    LinearizedModel,
    Origin,
    implied_weight_provenance,
)
from dfl_unlearn.models.modules.dry_run import first_error_line
from dfl_unlearn.models.modules.pretraining_assumptions import Saw
from dfl_unlearn.rng import RngTree

_BOUND = 10.0  # default Jacobian bound without public data
_BATCH, _RATE, _DECAY = 128, 1e-2, 1e-4  # Adam settings on the public data
_STEPS = 300
_FITTED = 0.1
"""Loss at which a classifier's pretraining stops. Further steps make it confident in
its mistakes and double its Jacobian, which slows gossip and costs accuracy."""


def linearized(
    model: FlatModel | nn.Module | str,
    start: Tensor | None = None,
    *,
    public: tuple[Any, Any] | LabelledSamples | None = None,
    saw: Saw | None = None,
    l2: float = 1e-3,
    bound: float | None = None,
    steps: int | None = None,
    seed: int = 0,
) -> LinearizedModel:
    """Linearize a neural network in its weights, giving a strongly convex model.

    Peers train the offset of every weight from the expansion point. Every method that
    certifies linear models also certifies this one, provided that the expansion point
    does not depend on the peers' samples. A point pretrained on other data is far
    better than a random one; see ``docs/models.md``.

    The output is f(x; θ_s) + c(x) J(x) w, where θ_s is the expansion point, J is the
    Jacobian, and the peers train only w. The factor c(x) clips J to the norm ``bound``.
    ``model.factors(inputs)`` returns these factors; if they are far below 1, raise
    ``bound``.

    The module must support ``torch.func.jvp`` in float64, and its batch normalization
    must be frozen. The model runs only on the CPU, and cannot be defined in an
    experiment file.

    Args:
        model: The neural network: a model with a named loss, a module, or (with
            ``public``) a registered name. A module's loss is inferred from ``public``,
            and is the cross-entropy otherwise. Dropout is disabled.
        start: The expansion point, shape ``(P,)``. None uses the module's weights, or
            draws new ones.
        public: Inputs and labels of samples that no peer holds and that will never be
            unlearned, scaled like the peers' samples. Certificates are conditional on
            this.
        saw: The data that produced the given weights: ``no_data``, ``other_data`` than
            the peers' (conditional certificates) or ``these_data`` (heuristic). This
            statement is not verified; randomly drawn weights need none.
        l2: lambda > 0, on the offset of the weights.
        bound: B > 0; each sample's Jacobian is clipped to this spectral norm. None uses
            the largest norm on ``public``, or 10 without it. Never derive it from the
            peers' samples.
        steps: Adam steps on ``public`` before linearizing, >= 0. None means 300, fewer
            once a classifier's loss is below 0.1, and 0 if ``start`` is given or the
            weights are stated to come from data.
        seed: Seed of the drawn weights and of the batches of these steps.

    Returns:
        The model; its parameters are the offsets, initialized to 0.

    Raises:
        InvalidArgumentError: If ``start`` or ``public`` does not fit the model.
        UnsupportedModelError: If the loss is custom.

    Example:
        >>> from dfl_unlearn import linearized, zoo
        >>> mlp = zoo.build("mlp", input_shape=(64,), num_classes=10, hidden=(32,))
        >>> model = linearized(mlp)
        >>> model.size, model.convex
        (2410, True)
    """
    validate.number(l2=l2, above=0, why="certificates assume strong convexity")
    if bound is not None:
        validate.number(bound=bound, above=0)
    if saw is not None:
        validate.one_of(get_args(Saw), saw=saw)
    if steps is not None:
        most = 0 if public is None else None
        validate.integer(steps=steps, at_least=0, at_most=most, why="0 without public")
    rng, rows = RngTree(seed), None if public is None else _PublicData.of(public)
    network = _flat_model_with_convex_loss(model, rows)
    point = _expansion_point(network, start, rng)
    origin = _worst_weight_provenance(network, saw, given=start is not None)
    arrays = [start] if rows is None else [start, rows.inputs, rows.labels]
    digests = [sha256(raw_bytes(x)).hexdigest() for x in arrays if x is not None]
    arguments = (seed, steps, bound, *digests)
    if rows is None:
        linear = LinearizedModel(
            network, point, l2=l2, bound=bound or _BOUND, origin=origin
        )
        linear.made_from = arguments
        return linear
    if steps is None and (start is not None or origin in ("other_data", "these_data")):
        steps = 0
    origin = _worse_provenance(origin, "other_data")
    trial = LinearizedModel(network, point, l2=l2, bound=_BOUND, origin=origin)
    trial.check_data(rows.inputs, rows.num_classes)
    point = _pretrain_on_public_samples(network, point, rows, steps, rng)
    if bound is None:
        norms = LinearizationPoint(network, point).norms
        parts = rows.inputs.split(network.rows_at_a_time)
        bound = max(
            float(norms(as_float_inputs(x, torch.float64)).max()) for x in parts
        )
    linear = LinearizedModel(
        network, point, l2=l2, bound=bound, origin=origin, public=rows.inputs
    )
    linear.made_from = arguments
    return linear


@dataclass(frozen=True, eq=False)
class _PublicData:
    """Public samples, with the attributes that ``as_model`` needs."""

    inputs: Tensor
    labels: Tensor

    @classmethod
    def of(cls, given: Any) -> _PublicData:
        """Validate a pair of arrays, or an object with inputs and labels."""
        try:
            pair = (given.inputs, given.labels) if hasattr(given, "inputs") else given
            x, y = (
                torch.asarray(part, copy=True, requires_grad=False) for part in pair
            )
        except (TypeError, ValueError, RuntimeError) as error:
            raise InvalidArgumentError(
                f"public: must be a pair of arrays, got a {type(given).__name__} "
                f"({first_error_line(error)}); give (inputs, labels)"
            ) from error
        if x.ndim < 2 or not len(x) or y.shape != (len(x),):
            raise InvalidArgumentError(
                "public: must be inputs (R, ...) and labels (R,) with R >= 1, got "
                f"{tuple(x.shape)} and {tuple(y.shape)}; give one label per sample"
            )
        wrong = ~x.flatten(1).isfinite().all(1)
        wrong |= ~y.isfinite() if y.is_floating_point() else y < 0
        if bool(wrong.any()):
            raise InvalidArgumentError(
                "public: must be finite, with classes counted from 0, got sample "
                f"{int(wrong.nonzero()[0])} that is not; fix or remove it"
            )
        return cls(x.cpu(), (y if y.is_floating_point() else y.long()).cpu())

    @property
    def store(self) -> _PublicData:
        return self

    @property
    def num_classes(self) -> int:
        classes = not self.labels.is_floating_point()
        return max(2, int(self.labels.max()) + 1) if classes else 0


def _flat_model_with_convex_loss(
    model: FlatModel | nn.Module | str, rows: _PublicData | None
) -> FlatModel:
    """Convert the argument to a plain ``FlatModel`` with a convex loss."""
    if rows is not None:
        model = as_model(model, rows)
    elif isinstance(model, nn.Module):
        model = FlatModel.from_module(model, "cross-entropy")
    if type(model) is not FlatModel:
        raise InvalidArgumentError(
            "model: must be an ordinary neural network, got "
            f"{validate.safe_repr(model)}; give a module, one of models.zoo, or a name "
            "together with public samples"
        )
    if model.label_columns:
        raise UnsupportedModelError(
            "model: must have one label per sample to be linearized, got "
            f"{model.label_columns}; train the model head on data.with_features(...)"
        )
    if model.statistics:
        raise UnsupportedModelError(
            "model: must process every sample independently to be linearized, got "
            "batch normalization; use FlatModel.from_module(module, loss, "
            "batch_norm='freeze') if its statistics are pretrained, else 'replace'"
        )
    if model.loss_name == "custom":
        raise UnsupportedModelError(
            "loss: must be cross-entropy, binary-logistic or squared-error, got a "
            "custom loss, which is not known to be convex; name one of these in "
            "FlatModel.from_module"
        )
    return model


def _expansion_point(network: FlatModel, start: Tensor | None, rng: RngTree) -> Tensor:
    """Return the validated expansion point: given, the module's, or drawn."""
    point = network.init(rng) if start is None else start
    validate.of_type(Tensor, why="see FlatModel.from_state_dict", start=point)
    finite = int(point.isfinite().sum()) if point.is_floating_point() else 0
    if point.shape != (network.size,) or finite != network.size:
        raise InvalidArgumentError(
            f"start: must be a vector of {network.size} finite floats, got {finite} in "
            f"the shape {tuple(point.shape)}; give the flat weights of this network"
        )
    return point.detach().cpu()


def _worst_weight_provenance(
    network: FlatModel, saw: Saw | None, *, given: bool
) -> Origin:
    """Return the worst stated provenance of the weights and the constants."""
    if given:
        return _worse_provenance(
            saw or "unknown", implied_weight_provenance(network.lasting_condition)
        )
    known = implied_weight_provenance(network.condition)
    if saw is None:
        return known
    return saw if known == "unknown" else _worse_provenance(saw, known)


def _worse_provenance(one: Origin, other: Origin) -> Origin:
    order = get_args(Origin)
    return one if order.index(one) >= order.index(other) else other


@torch.enable_grad()
def _pretrain_on_public_samples(
    network: FlatModel,
    point: Tensor,
    rows: _PublicData,
    steps: int | None,
    rng: RngTree,
) -> Tensor:
    """Return the weights after pretraining on the public samples."""
    weights = point.clone().requires_grad_()
    optimizer = torch.optim.Adam([weights], lr=_RATE, weight_decay=_DECAY)
    draws, count = rng.child("public").numpy("init"), len(rows.labels)
    enough = _FITTED if steps is None and rows.num_classes else 0.0
    for _ in range(_STEPS if steps is None else steps):
        some = torch.from_numpy(draws.choice(count, min(count, _BATCH), replace=False))
        loss = network.loss(weights, (rows.inputs[some], rows.labels[some]))
        if loss < enough:
            break
        (weights.grad,) = torch.autograd.grad(loss, weights)
        step_optimizer(optimizer)
    return weights.detach()
