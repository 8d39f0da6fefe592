"""Estimated metrics for thousands of peers, at the cost of one or two rounds.

Evaluating every peer on every test sample would take longer than training. Since peers
find the same samples hard, two-phase sampling is used:

1. A seeded panel of peers is evaluated on all test samples, at most ``POOL``.
2. The samples are sorted by the panel's mean score, then by label. Every peer is
   evaluated on the same systematic subsample (evenly spaced from a seeded offset), so
   hard and easy samples keep their proportions and every sample is equally likely to be
   chosen.
3. The scores are multiplied by the ratio of the panel's mean on all samples to its mean
   on the subsample.

Equal models get equal scores, and if all peers agree, these are the exact scores. The
further a peer is from the others, the closer its error is to that of simple random
sampling: sqrt(p (1 - p) / rows) for accuracy p. ``benchmarks/evaluation.py`` measures
the errors.
"""

import math
from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.data.batch import TensorBatch, label_groups
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.subsampled_test_set import MOST, subsample_test_set
from dfl_unlearn.data.target_units import error_unit
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.scoring.curve_test_subset import CURVE, curve_subset_size
from dfl_unlearn.engine.scoring.inference import find_duplicate_models
from dfl_unlearn.engine.scoring.per_sample_scores import SampleScorer
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.rng import RngTree

COUNTED_PEERS = 2_000
"""Scores of networks up to this size are always exact."""
ROWS, PANEL, POOL = 128, 24, 10_000
ESTIMATED = "scores_estimated_from_rows"
"""Key in a run's arithmetic: the number of samples that scores are estimated from."""

_IN_CACHE = 2**19  # elements of models or samples processed together


def scoring_numerics_entries(
    data: PeerData, config: SimulationConfig
) -> dict[str, int]:
    """Return the scoring entries of a new run's arithmetic; empty if exact."""
    large = data.n > COUNTED_PEERS and data.n * len(data.test) > MOST
    if large and config.evaluate_rows is None:
        return {ESTIMATED: ROWS}
    size = curve_subset_size(data, config)
    return {} if size is None else {CURVE: size}


def estimated_scores(
    model: FlatModel,
    params: Tensor,
    data: PeerData,
    *,
    rng: RngTree,
    rows: int = ROWS,
    left: Sequence[int] = (),
) -> NDArray[np.float64]:
    """Estimate every peer's score on the entire test set, shape ``(N,)``.

    Scores are computed on the device of ``params``, shape ``(N, P)``. ``rng`` gives the
    same panel and offset in every round, which keeps curves smooth. Peers in ``left``
    are excluded from the panel.
    """
    draws = rng.numpy("data-split", who="evaluation")
    same, classes = find_duplicate_models(params), data.num_classes
    panel = draws.permutation(np.delete(same, list(left)))[:PANEL]
    pool, unit = subsample_test_set(data.test, PANEL, POOL), error_unit(data)
    ease = _panel_mean_scores(
        model, params, panel, pool=pool, classes=classes, unit=unit
    )
    rows = min(rows, len(pool))
    spaced = (np.arange(rows) * len(pool) + draws.integers(len(pool))) // rows
    chosen = np.lexsort((label_groups(pool.labels).numpy(), ease))[spaced]
    few = pool.take(chosen)
    scoring = SampleScorer(model, few, classes=classes, like=params, unit=unit)
    block = scoring.block
    if params.device.type == "cpu":
        block = min(block, max(1, _IN_CACHE // params.shape[1]))
    scores, distinct = np.empty(len(params)), np.unique(same)
    for begin in range(0, len(distinct), block):
        peers = distinct[begin : begin + block]
        scores[peers] = scoring.approximate_mean_scores(_select_params(params, peers))
    scores, whole, part = scores[same], float(ease.mean()), float(ease[chosen].mean())
    if part != 0 and math.isfinite(whole / part):
        scores *= whole / part
    return np.minimum(scores, 1.0) if classes > 0 else scores


def estimated_consensus_distance(state: PeerState, left: Sequence[int] = ()) -> float:
    """Return ``consensus_distance`` to five digits, in one pass in the state's dtype.

    Distances are measured from the average of a few peers to limit cancellation.
    """
    members = np.delete(np.arange(state.n), list(left))
    some = members[:: max(1, len(members) // PANEL)]
    near = _select_params(state.params, some).double().mean(0).to(state.params).numpy()
    block = max(1, _IN_CACHE // (4 * len(near)))
    away, ones = np.empty((block, len(near)), near.dtype), np.ones(block, near.dtype)
    total, squares = np.zeros(len(near)), 0.0
    with np.errstate(over="ignore", invalid="ignore"):
        for begin in range(0, len(members), block):
            rows = _select_params(state.params, members[begin : begin + block]).numpy()
            rows = np.subtract(rows, near, out=away[: len(rows)])
            total += ones[: len(rows)] @ rows
            squares += float(np.vdot(rows, rows))
        found = squares / len(members) - float(np.square(total / len(members)).sum())
    return max(found, 0.0) if math.isfinite(found) else state.consensus_distance(left)


def _panel_mean_scores(
    model: FlatModel,
    params: Tensor,
    panel: NDArray[np.int64],
    *,
    pool: TensorBatch,
    classes: int,
    unit: Tensor | None,
) -> NDArray[np.float64]:
    """Return the panel's mean score on each sample; peers may be repeated."""
    peers, times = np.unique(panel, return_counts=True)
    models, found = _select_params(params, peers), []
    step = max(ROWS, _IN_CACHE // pool.inputs[0].numel())
    for part in zip(pool.inputs.split(step), pool.labels.split(step), strict=True):
        scoring = SampleScorer(
            model, TensorBatch(*part), classes=classes, like=params, unit=unit
        )
        found.append(torch.cat([scoring(m) for m in models.split(scoring.block)]))
    scores = torch.cat(found, dim=1).cpu().numpy()
    return np.asarray(np.average(scores, axis=0, weights=times))


def _select_params(params: Tensor, peers: NDArray[np.int64]) -> Tensor:
    """Return the parameters of ascending peers, as a view if they are consecutive."""
    first, last = int(peers[0]), int(peers[-1])
    if last - first + 1 == len(peers):
        return params[first : last + 1]
    return params[torch.from_numpy(peers).to(params.device)]
