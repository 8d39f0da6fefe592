"""Length, batches and steps of a walk, fitted to the run where it has to learn again.

All of it follows from public values: the settings of training, its initial parameters,
and how many rows each peer was trained on.
"""

from dataclasses import dataclass, replace

from torch import Tensor

from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.engine.simulator import samples_per_round
from dfl_unlearn.unlearning.rr_du.fields import RrDuFields
from dfl_unlearn.unlearning.rr_du.step_rules import (
    Adam,
    Constant,
    DistanceOverGradients,
    StepRule,
)
from dfl_unlearn.unlearning.rr_du.variants import NearInitial, choose_variant

_LEAST_HOPS, _HOPS_PER_PEER, _MOST_HOPS = 500, 60, 1_000_000
_LEAST_COST, _MOST_COST = 1 / 10, 1 / 3  # shares of the gradients of retraining
_ENOUGH_HOPS = 2500  # up to here more steps serve better than larger batches
_LEAST_ROWS = 4
_PASSES = 3  # over the retained rows, as far as the cost allows
_WARMUP = 0.05  # share of the hops
_OF_A_WEIGHT = 0.15  # Adam's rate over the median size of an initial parameter
_OF_TRAINING = 5.0  # and at most over training's, which is small for pretrained weights


@dataclass(frozen=True, kw_only=True, eq=False)
class Pace:
    """How a token walks.

    Attributes:
        hops: Length of the walk.
        rows: Most rows that a holder reads for a step; None is all of them.
        origin: The initial parameters, ``(P,)`` float64, where the steps are fitted to
            the model; None where they are those of the fields.
    """

    hops: int
    rows: int | None
    origin: Tensor | None = None

    @classmethod
    def of(
        cls, protocol: RrDuFields, run: TrainedRun, request: ForgetRequest
    ) -> "Pace":
        """Return what the fields say, fitted where they are at their defaults."""
        config, variant = run.config, choose_variant(protocol, run)
        batch, peers = config.local.batch_size, len(run.topology.members)
        hops = protocol.hops or max(_LEAST_HOPS, _HOPS_PER_PEER * peers)
        rows = None if batch is None else batch * protocol.local_batches
        own_steps = (
            protocol.learning_rate != RrDuFields.learning_rate
            or protocol.optimizer != RrDuFields.optimizer
            or protocol.alignment == "lightweight"
            or protocol.visit_noise_std
        )
        if own_steps or not isinstance(variant, NearInitial):
            return cls(hops=hops, rows=rows)
        if protocol.hops is None and protocol.local_batches == RrDuFields.local_batches:
            # How many rows of a peer go is not public; that all of them do is.
            kept = replace(run.data, dropped=None, vacated=None)
            if request.kind == "peer":
                whole = ForgetRequest.whole_peer(request.requester)
                kept = kept.without(whole.resolve(kept))
            retraining = config.rounds * samples_per_round(kept, config)
            if batch is not None and rows is not None:
                passes = min(_PASSES * kept.retained.sum(), _MOST_COST * retraining)
                aim = int(max(_LEAST_COST * retraining, passes))
                hops = max(hops, min(aim // batch, _ENOUGH_HOPS), aim // rows)
                hops = min(hops, _MOST_HOPS)
                rows = min(rows, max(batch, aim // hops))
            affordable = max(_LEAST_ROWS, int(_MOST_COST * retraining / hops))
            rows = min(rows or affordable, affordable)
        return cls(hops=hops, rows=rows, origin=variant.initial)

    def rule(self, protocol: RrDuFields, run: TrainedRun) -> StepRule:
        """Return a rule that has taken no step yet."""
        if self.origin is None:
            if protocol.optimizer == "adam":
                return Adam(protocol.learning_rate, run.model.size)
            return Constant(protocol.learning_rate)
        sizes = self.origin[self.origin != 0].abs()
        if run.model.convex or not len(sizes):
            return DistanceOverGradients(self.origin)
        rate = min(
            _OF_A_WEIGHT * float(sizes.median()),
            _OF_TRAINING * run.config.local.learning_rate,
        )
        return Adam(rate, run.model.size)

    def factor(self, done: float) -> float:
        """Return the factor on a step after a share of the walk.

        Fitted steps fall to 0, or the model would lean towards its last holders' rows.
        """
        return 1.0 if self.origin is None else min(done / _WARMUP, 1 - done)
