"""Distances from consensus and from the retrained model.

Distances to the retrained model are meaningful because both runs share their random
streams, so whatever the forget set did not affect is identical. The ``retrain-2`` line
of a comparison gives the distance between two retrainings with different seeds.
"""

import math
from functools import partial
from itertools import count

import torch
from torch import Tensor

from dfl_unlearn.engine.scoring.per_sample_scores import mean_over_labels
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.evaluation.evaluation_view import EvaluationView
from dfl_unlearn.evaluation.logit_predictor import LogitPredictor
from dfl_unlearn.evaluation.metrics import measures, metrics
from dfl_unlearn.evaluation.mia_scores_and_divergences import jensen_shannon, softmax
from dfl_unlearn.models.flat import Segment

_LOG_FLOOR = math.log(1e-12)  # so that one probability of 0 does not make KL infinite
_KEPT_LOGITS = 2**16  # caching larger blocks would evict predictions
_AT_ONCE = 2**20  # numbers converted to float64 at a time


@metrics.register("consensus-distance")
@measures(unit="")
def consensus_distance(view: EvaluationView) -> Tensor:
    r"""Consensus distance: mean squared distance of the peers to their average.

    :math:`\frac{1}{N} \sum_i \|x_i - \bar x\|^2`, one value for the network.
    """
    left = view.outcome.topology.left if view.peer is None else ()
    return torch.tensor(view.state.consensus_distance(left), dtype=torch.float64)


@metrics.register("parameter-distance")
@measures(unit="", worlds=("before", "after"), common=True, direction="lower")
def parameter_distance(view: EvaluationView) -> Tensor:
    r"""Relative L2 distance of a peer's parameters to those of its retrained model.

    :math:`\|x_i - x_i^{rt}\| / \|x_i^{rt}\|`. If retraining has changed a table's
    statistics, x is first converted to the same function under the new ones.
    """
    reference = view.at("reference")
    ours, theirs = view.state.params, reference.state.params
    parts, peers = [], max(1, _AT_ONCE // view.model.size)
    for start in range(0, view.n, peers):
        x, y = (p[start : start + peers].double() for p in (ours, theirs))
        x = _rescaled(x, view, reference)
        parts.append((x - y).norm(dim=1) / y.norm(dim=1))
    return torch.cat(parts)


@metrics.register("prediction-kl")
@measures(
    unit="nats", set="test", worlds=("before", "after"), common=True, direction="lower"
)
def prediction_kl(view: EvaluationView) -> Tensor:
    r"""KL divergence between the retrained model's and a peer's test predictions.

    :math:`\frac{1}{B} \sum_z \mathrm{KL}(p^{rt}(\cdot|z) \,\|\, p(\cdot|z))` in nats,
    with probabilities floored at 1e-12 inside the logarithms.
    """
    view.check_task("prediction-kl", classes=True)
    blocks = count()

    def divergence(theirs: Tensor, ours: Tensor, labels: Tensor) -> Tensor:
        key = ("reference", "test", "probabilities", next(blocks))
        find, small = (
            partial(_softmax_with_logs, theirs),
            theirs.numel() <= _KEPT_LOGITS,
        )
        p, log_p = view.cache.get(key, find, common=True) if small else find()
        log_q = ours.double().log_softmax(-1).clamp_(min=_LOG_FLOOR)
        return torch.sum(p * (log_p - log_q), dim=-1)

    return view.average("test", divergence, "reference", view.world)


@metrics.register("agreement")
@measures(set="test", worlds=("before", "after"), common=True, direction="higher")
def agreement(view: EvaluationView) -> Tensor:
    """Prediction agreement with the retrained model, as a fraction of test samples."""
    view.check_task("agreement", classes=True)
    return view.average(
        "test",
        lambda theirs, ours, labels: theirs.argmax(-1) == ours.argmax(-1),
        "reference",
        view.world,
    )


@metrics.register("prediction-js")
@measures(
    unit="nats",
    set="forget",
    worlds=("before", "after"),
    common=True,
    direction="lower",
)
def prediction_js(view: EvaluationView) -> Tensor:
    r"""Jensen-Shannon divergence from the retrained model on the forget set.

    The mean of :math:`\frac12 \mathrm{KL}(p^{rt} \| m) + \frac12 \mathrm{KL}(p \| m)`,
    where m is the average of both predictions [code: SFRon]; in [0, ln 2] nats.
    """
    view.check_task("prediction-js", classes=True)
    return view.average("forget", _jensen_shannon, "reference", view.world)


@metrics.register("activation-distance")
@measures(
    unit="", set="forget", worlds=("before", "after"), common=True, direction="lower"
)
def activation_distance(view: EvaluationView) -> Tensor:
    """Activation distance to the retrained model on the forget set.

    The mean L2 distance between predicted probabilities, in [0, sqrt 2].
    """
    view.check_task("activation-distance", classes=True)
    return view.average("forget", _activation_distances, "reference", view.world)


@metrics.register("zrf")
@measures(unit="", set="forget", common=True, direction="retrained")
def zrf(view: EvaluationView) -> Tensor:
    """Zero retrain forgetting (ZRF): similarity to a random model on the forget set.

    One minus the mean Jensen-Shannon divergence, in nats, between a peer's predictions
    and those of a model initialized at random once per request (Chundawat et al. 2023).
    In [1 - ln 2, 1], where 1 means random predictions; the ideal is the retrained
    model's value.
    """
    view.check_task("zrf", classes=True)
    rng = view.outcome.run.rng.child(f"zrf/{view.request.request_id}")
    # Ignore pretrained initial parameters: they are not random.
    drawn = view.cache.get(
        ("chance",), lambda: view.model.starting_from(None).init(rng), common=True
    )
    fresh = drawn.to(view.state.params)[None]
    total = torch.zeros(view.n, dtype=torch.float64)
    for k, (batch, (ours,)) in enumerate(view.blocks("forget")):
        predict = partial(LogitPredictor(view.model, fresh), batch.inputs)
        chance = view.cache.get(("chance", k), predict, common=True).expand_as(ours)
        total += mean_over_labels(_jensen_shannon(chance, ours, batch.labels)).sum(1)
    return 1 - total / len(view.rows("forget"))


def _rescaled(params: Tensor, view: EvaluationView, other: EvaluationView) -> Tensor:
    """Return ``(N, P)`` parameters that predict alike under another view's statistics.

    Raises:
        UnsupportedRequestError: If the model's layers cannot absorb the change.
    """
    old, new = view.data.preprocessing, other.data.preprocessing
    if old is None or new is None or old.statistics == new.statistics:
        return params
    layers = view.model.structure.layers if view.model.structure else ()
    if not layers or layers[0].bias is None or layers[-1].bias is None:
        raise UnsupportedRequestError(
            "parameter-distance: needs one scaling of the table, or linear layers with "
            "biases and ReLUs, got a reference with other statistics; use agreement, "
            "or give from_table fixed statistics"
        )
    params = params.clone()

    def part(segment: Segment) -> Tensor:
        flat = params[:, segment.offset : segment.offset + segment.size]
        return flat.view(-1, *segment.shape)

    def change(column: str) -> tuple[float, float]:
        """Return a and c such that z_old = a z_new + c, for z = (x - mean) / scale."""
        old_mean, old_scale = old.statistics.get(column, (0.0, 1.0))
        new_mean, new_scale = new.statistics.get(column, (0.0, 1.0))
        return new_scale / old_scale, (new_mean - old_mean) / old_scale

    # An input: w z_old + b = (a w) z_new + (b + c w).
    weight, bias = part(layers[0].weight), part(layers[0].bias)
    for column, k in old.numeric.items():
        factor, shift = change(column)
        bias += shift * weight[:, :, k]
        weight[:, :, k] *= factor
    # A target: z_new = (w h + b - c) / a.
    weight, bias = part(layers[-1].weight), part(layers[-1].bias)
    for k, column in enumerate(old.labels):
        factor, shift = change(column)
        bias[:, k] = (bias[:, k] - shift) / factor
        weight[:, k] /= factor
    return params


def _jensen_shannon(theirs: Tensor, ours: Tensor, labels: Tensor) -> Tensor:
    p, q = (softmax(x.double().cpu().numpy()) for x in (theirs, ours))
    return torch.from_numpy(jensen_shannon(p, q))


def _activation_distances(theirs: Tensor, ours: Tensor, labels: Tensor) -> Tensor:
    difference = theirs.double().softmax(-1) - ours.double().softmax(-1)
    distance: Tensor = torch.linalg.vector_norm(difference, dim=-1)
    return distance


def _softmax_with_logs(logits: Tensor) -> Tensor:
    """Return the softmax and its floored logarithm, stacked, in float64."""
    logs = logits.double().log_softmax(-1)
    return torch.stack([logs.exp(), logs.clamp(min=_LOG_FLOOR)])
