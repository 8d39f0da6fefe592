"""Distance of a GNN from retrained references, as a z-score of their own spread.

Retrained models differ from each other, so a model that never saw the data need not
have small distances. Its distance to the references is therefore compared with their
distances to each other. Let D_M be the distance, ref_1..ref_R the references, f_i the
mean distance of ref_i to the others, mu and s the mean and standard deviation of the
f_i, and d the model's mean distance to all references. Then

    z = (d - mu) / (s (R - 1) / (R - 2)),
    progress = (d_before - d_after) / (d_before - mu).

The factor corrects for the distances that the f_i share: with D(ref_i, ref_j) = m + a_i
+ a_j, f_i - mu = (a_i - mean a) (R - 2) / (R - 1), while a new reference has d - mu =
a - mean a. Without it, one in ten retrained models is flagged as different.
For a measure that is one scalar x per model, z = |x - mean| / s over the references'
values (Student's statistic), and d = |x - mean|. ``memory`` is a mean over many nodes,
whose spread estimates s much better than a few references do.

A retrained model stays below z = tau_R in one measure, and below the Bonferroni limits
in all measures at once. A measure is informative if z_before >= limit + tau_R, so that
another model trained on the data would also have exceeded the limit.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray
from scipy.sparse.csgraph import connected_components

from dfl_unlearn.graph.data import GraphData
from dfl_unlearn.graph.evidence.gradient_attribution import Explanation
from dfl_unlearn.graph.evidence.outputs_and_explanations import Array, ModelEvidence

MEASURES = {
    "residual-attribution": "fraction of the total attribution on the forget set",
    "heat-shift": "change in the distribution of attribution over nodes",
    "forgotten-shift": "change in the attribution of the forget set",
    "explanation-distance": "edit distance between the explanations of neighbours",
    "memory": "extra confidence on forgotten nodes over non-members, in nats",
}
"""The measures that decide the verdict, with descriptions.

``memory`` applies only if training nodes are forgotten. ``rule-shift`` is only shown.
"""


def tau(
    references: int,
    *,
    confidence: float = 0.99,
    measures: int = 1,
    freedom: float | None = None,
) -> float:
    """Return the z-score threshold that a new reference stays below.

    Args:
        references: Number R of references.
        confidence: Probability of staying below the threshold.
        measures: Number of simultaneous measures (Bonferroni correction).
        freedom: Degrees of freedom of the standard deviation; None means R - 1.
    """
    from scipy.stats import t

    freedom = references - 1 if freedom is None else freedom
    quantile = float(t.ppf(1 - (1 - confidence) / measures, freedom))
    return quantile * math.sqrt(1 + 1 / references)


@dataclass(frozen=True, kw_only=True)
class Measured:
    """The value of one measure for one request.

    Attributes:
        before: Distance of the original model to the references.
        after: Distance of the unlearned model.
        floor: Mean distance of a reference to the others.
        spread: Standard deviation of a new reference's distance or value.
        z_before: z-score of the original model.
        z_after: z-score of the unlearned model.
        limit: z-score that a retrained model stays below, jointly over all measures.
        progress: 1 if as close as a retrained model, 0 if unchanged; None if the
            original model was already that close.
        informative: Whether it would reliably detect another model trained on the data.
    """

    before: float
    after: float
    floor: float
    spread: float
    z_before: float
    z_after: float
    limit: float = math.inf
    progress: float | None = None
    informative: bool = False

    def judged(self, tau: float, limit: float) -> Measured:
        """Return the measure with its limit, progress and informativeness set."""
        progress = None
        if self.z_before >= tau:
            progress = (self.before - self.after) / (self.before - self.floor)
        informative = self.z_before >= tau + limit
        return replace(self, limit=limit, progress=progress, informative=informative)


Distance = Callable[[ModelEvidence, ModelEvidence], float]


def _distance_functions(references: list[ModelEvidence]) -> dict[str, Distance]:
    """Return the distance function of each non-scalar measure."""
    usual = float(np.mean([each.forgotten.sum() for each in references])) or 1.0

    def explained(one: ModelEvidence, other: ModelEvidence) -> float:
        pairs = list(zip(one.explanations, other.explanations, strict=True))
        return float(np.mean([edit_distance(*pair) for pair in pairs] or [0.0]))

    return {
        "heat-shift": lambda one, other: float(np.abs(one.heat - other.heat).sum() / 2),
        "forgotten-shift": lambda one, other: float(
            np.abs(one.forgotten - other.forgotten).sum() / usual
        ),
        "explanation-distance": explained,
    }


def compare(
    probe: list[ModelEvidence], memory: tuple[Measured, float] | None, confidence: float
) -> dict[str, Measured]:
    """Return all measures of the original and unlearned model.

    Args:
        probe: Readings of the original model, the unlearned model and the references.
        memory: Result of ``memory_of``, or None to skip that measure.
        confidence: Probability that a new reference stays below the limits.
    """
    before, after, *references = probe
    count = len(references)
    lost = np.array([each.forgotten.sum() for each in probe])
    found = {"residual-attribution": of_numbers(lost)}
    freedom = dict.fromkeys(MEASURES, count - 1.0)
    if memory is not None:
        found["memory"], freedom["memory"] = memory
    tests = 2 * len(found)  # scalar measures are two-sided
    for name, distance in _distance_functions(references).items():
        # A deterministic solver can make several references the same object.
        own = [
            np.mean([distance(one, x) for j, x in enumerate(references) if j != k])
            for k, one in enumerate(references)
        ]
        floor = float(np.mean(own))
        shared = (count - 1) / (count - 2)
        spread = max(shared * float(np.std(own, ddof=1)), 0.05 * floor, 1e-12)
        far, near = (
            float(np.mean([distance(each, other) for other in references]))
            for each in (before, after)
        )
        found[name] = Measured(
            before=far,
            after=near,
            floor=floor,
            spread=spread,
            z_before=(far - floor) / spread,
            z_after=(near - floor) / spread,
        )
        tests += 1
    return {
        name: found[name].judged(
            *(
                tau(count, confidence=confidence, measures=k, freedom=freedom[name])
                for k in (1, tests)
            )
        )
        for name in MEASURES
        if name in found
    }


def of_numbers(values: Array, spread: float | None = None) -> Measured:
    """Return a scalar measure; ``values`` is original, unlearned, then references."""
    references = values[2:]
    spread = float(references.std(ddof=1)) if spread is None else spread
    far, near, *own = np.abs(values - references.mean()).tolist()
    return Measured(
        before=far,
        after=near,
        # Rescale the distance to the mean of all references to leave-one-out.
        floor=float(np.mean(own)) * len(own) / (len(own) - 1),
        spread=max(spread, 1e-12),
        z_before=far / max(spread, 1e-12),
        z_after=near / max(spread, 1e-12),
    )


def memory_of(
    probe: list[ModelEvidence],
    members: NDArray[np.int64],
    strangers: NDArray[np.int64],
    graph: GraphData,
) -> tuple[Measured, float]:
    """Measure how much more confident models are on members than on non-members.

    There are few references but many nodes. Training randomness affects nodes
    independently unless they are connected, so the spread of a new reference is that of
    a sum over connected components. Measured on Cora and Coauthor CS, this equals the
    spread between 12 references. ``probe`` holds the evidence of the original model,
    the unlearned model and R references; ``strangers`` are the non-members. Returns the
    measure and the degrees of freedom of its spread (Satterthwaite): R - 1 if all nodes
    are connected, else more.
    """
    both = np.concatenate([members, strangers])
    sizes = len(members), len(strangers)
    weights = np.repeat([1 / sizes[0], -1 / sizes[1]], sizes)
    said = np.array([each.log_probability for each in probe])
    surer = said[:, both] - said[:, strangers].mean(axis=1, keepdims=True)
    _, group = connected_components(graph.adjacency[both][:, both], directed=False)
    chance = (surer[2:] - surer[2:].mean(axis=0)) * weights
    sums = np.array([np.bincount(group, row) for row in chance])
    variances = (sums**2).sum(axis=0) / (len(sums) - 1)
    total = max(float(variances.sum()), 1e-24)
    freedom = (len(sums) - 1) * total**2 / max(float((variances**2).sum()), 1e-48)
    return of_numbers(surer @ weights, math.sqrt(total)), freedom


def edit_distance(one: Explanation, other: Explanation) -> float:
    """Return the share of nodes and edges that two explanations do not have in common.

    Explanations of one node share their node indices, so this takes linear time.
    """
    apart = len(one.nodes ^ other.nodes) + len(one.edges ^ other.edges)
    return apart / sum(len(e.nodes) + len(e.edges) for e in (one, other))
