"""Figures of thousands of peers, estimated at the cost of a round or two.

To ask every peer about every test row would take longer than training. But peers find
the same rows hard, so the rows are sampled in two phases:

1. A seeded panel of peers answers all test rows, ``POOL`` at most.
2. The rows are put in the order of the panel's mean score, and of labels among equals.
   Every peer answers the same few, evenly spaced from a seeded start, so that hard and
   easy rows keep their shares and every row has the same chance.
3. The scores are multiplied by the panel's mean on all rows over its mean on those few.

Equal models get equal scores, and where all peers agree these are the scores on all
rows. The further a peer is from the others, the nearer its error comes to that of a
plain sample: sqrt(p (1 - p) / rows) for an accuracy p. ``benchmarks/evaluation.py``
measures the errors.
"""

import math
from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.peers import PeerData
from dfl_unlearn.data.sample import MOST, measured
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.scoring.rows import RowScores, first_equal
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.rng import RngTree

COUNTED_PEERS = 2_000
"""Networks up to this size are never estimated."""
ROWS, PANEL, POOL = 128, 24, 10_000
ESTIMATED = "scores_estimated_from_rows"
"""Where the arithmetic of a run says that, and from how many rows, it estimates."""

_IN_CACHE = 2**19  # numbers of models, or of rows, that are worked on together


def describe_scoring(data: PeerData, config: SimulationConfig) -> dict[str, int]:
    """Return what a new run adds to its arithmetic; nothing where it counts scores."""
    large = data.n > COUNTED_PEERS and data.n * len(data.test) > MOST
    return {ESTIMATED: ROWS} if large and config.evaluate_rows is None else {}


def estimated_scores(
    model: FlatModel,
    params: Tensor,
    data: PeerData,
    *,
    rng: RngTree,
    rows: int = ROWS,
    left: Sequence[int] = (),
) -> NDArray[np.float64]:
    """Return an estimate of every peer's score on all test rows, shape ``(N,)``.

    - params: Shape ``(N, P)``; where it lies is computed.
    - rng: Draws the same panel and start in every round, which keeps curves smooth.
    - left: Peers that are not drawn for the panel.
    """
    draws = rng.numpy("data-split", who="evaluation")
    same, classes = first_equal(params), data.num_classes
    panel = draws.permutation(np.delete(same, list(left)))[:PANEL]
    pool = measured(data.test, PANEL, POOL)
    ease = _ease(model, params, panel, pool=pool, classes=classes)
    rows = min(rows, len(pool))
    spaced = (np.arange(rows) * len(pool) + draws.integers(len(pool))) // rows
    chosen = np.lexsort((pool.labels.numpy(), ease))[spaced]
    index = torch.from_numpy(chosen)
    few = TensorBatch(pool.inputs[index], pool.labels[index])
    scoring = RowScores(model, few, classes=classes, like=params)
    block = scoring.block
    if params.device.type == "cpu":
        block = min(block, max(1, _IN_CACHE // params.shape[1]))
    scores, distinct = np.empty(len(params)), np.unique(same)
    for begin in range(0, len(distinct), block):
        peers = distinct[begin : begin + block]
        scores[peers] = scoring.rough_means(_models(params, peers))
    scores, whole, part = scores[same], float(ease.mean()), float(ease[chosen].mean())
    if part != 0 and math.isfinite(whole / part):
        scores *= whole / part
    return np.minimum(scores, 1.0) if classes > 0 else scores


def estimated_consensus(state: PeerState, left: Sequence[int] = ()) -> float:
    """Return ``consensus_distance`` to five digits, in one pass of the state's type.

    Distances are taken from the average of a few peers, so that little cancels.
    """
    members = np.delete(np.arange(state.n), list(left))
    some = members[:: max(1, len(members) // PANEL)]
    near = _models(state.params, some).double().mean(0).to(state.params).numpy()
    block = max(1, _IN_CACHE // (4 * len(near)))
    away, ones = np.empty((block, len(near)), near.dtype), np.ones(block, near.dtype)
    total, squares = np.zeros(len(near)), 0.0
    with np.errstate(over="ignore", invalid="ignore"):
        for begin in range(0, len(members), block):
            rows = _models(state.params, members[begin : begin + block]).numpy()
            rows = np.subtract(rows, near, out=away[: len(rows)])
            total += ones[: len(rows)] @ rows
            squares += float(np.vdot(rows, rows))
        found = squares / len(members) - float(np.square(total / len(members)).sum())
    return max(found, 0.0) if math.isfinite(found) else state.consensus_distance(left)


def _ease(
    model: FlatModel,
    params: Tensor,
    panel: NDArray[np.int64],
    *,
    pool: TensorBatch,
    classes: int,
) -> NDArray[np.float64]:
    """Return the panel's mean score on each row; a peer may be named several times."""
    peers, times = np.unique(panel, return_counts=True)
    models, found = _models(params, peers), []
    step = max(ROWS, _IN_CACHE // pool.inputs[0].numel())
    for part in zip(pool.inputs.split(step), pool.labels.split(step), strict=True):
        scoring = RowScores(model, TensorBatch(*part), classes=classes, like=params)
        found.append(torch.cat([scoring(m) for m in models.split(scoring.block)]))
    scores = torch.cat(found, dim=1).cpu().numpy()
    return np.asarray(np.average(scores, axis=0, weights=times))


def _models(params: Tensor, peers: NDArray[np.int64]) -> Tensor:
    """Return the rows of ascending peers: a view where they lie together."""
    first, last = int(peers[0]), int(peers[-1])
    if last - first + 1 == len(peers):
        return params[first : last + 1]
    return params[torch.from_numpy(peers).to(params.device)]
