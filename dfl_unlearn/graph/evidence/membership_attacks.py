"""Membership inference on the training nodes of a GNN."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core.stats import auc, auc_standard_error
from dfl_unlearn.graph.data import GraphData
from dfl_unlearn.rng import RngTree

Array = NDArray[np.float64]


@dataclass(frozen=True, kw_only=True)
class MembershipAttackResult:
    """The result of a membership inference attack.

    Attributes:
        auc: Area under the ROC curve; 0.5 is random guessing.
        error: Its standard error; 0 where the scores of both sides do not overlap.
        doubt: The standard error with the AUC kept half a node away from 0 and 1.
    """

    auc: float
    error: float
    doubt: float

    @classmethod
    def of(cls, members: Array, others: Array) -> MembershipAttackResult:
        """Return the result for scores that are higher for members."""
        value = float(auc(members, others))
        least = 0.5 / min(len(members), len(others))
        counted = min(max(value, least), 1 - least)
        error, doubt = (
            float(auc_standard_error(area, len(members), len(others)))
            for area in (value, counted)
        )
        return cls(auc=value, error=error, doubt=doubt)


def matched_nonmembers(
    graph: GraphData, nodes: NDArray[np.int64], rng: RngTree
) -> NDArray[np.int64]:
    """Sample one test node of the same class for each node, as far as available."""
    generator = rng.numpy("attack")
    drawn = []
    for label, count in zip(
        *np.unique(graph.y[nodes], return_counts=True), strict=True
    ):
        free = np.flatnonzero(graph.test & (graph.y == label))
        drawn.append(generator.permutation(free)[:count])
    return np.sort(np.concatenate(drawn))
