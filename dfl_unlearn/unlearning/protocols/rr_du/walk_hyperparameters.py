"""Length, batch size and step rule of a walk, fitted to the run if it must relearn.

All of them depend only on public values: the training configuration, the initial
parameters and the number of samples each peer was trained on.
"""

from dataclasses import dataclass, replace

from torch import Tensor

from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.simulation.simulator import samples_per_round
from dfl_unlearn.unlearning.protocols.rr_du.hyperparameters import RrDuFields
from dfl_unlearn.unlearning.protocols.rr_du.step_rules import (
    Adam,
    ConstantRate,
    DistanceOverGradients,
    StepRule,
)
from dfl_unlearn.unlearning.protocols.rr_du.variants import (
    NearInitialVariant,
    choose_variant,
)

_LEAST_HOPS, _HOPS_PER_PEER, _MOST_HOPS = 500, 60, 1_000_000
_LEAST_COST, _MOST_COST = 1 / 10, 1 / 3  # fractions of retraining's gradients
_ENOUGH_HOPS = 2500  # up to here, more steps are better than larger batches
_LEAST_ROWS = 4
_PASSES = 3  # over the retain set, as far as the cost allows
_WARMUP = 0.05  # fraction of the hops
_OF_A_WEIGHT = 0.15  # Adam's rate relative to the median initial parameter size
_OF_TRAINING = 5.0  # maximum ratio to training's rate, which is small if pretrained


@dataclass(frozen=True, kw_only=True, eq=False)
class WalkSchedule:
    """Length, batch size and step schedule of a token walk.

    A step uses at most ``rows`` samples (None: all). ``origin``, ``(P,)`` float64, is
    the initial parameters if steps are fitted to the model, and None if they follow the
    hyperparameters.
    """

    hops: int
    rows: int | None
    origin: Tensor | None = None

    @classmethod
    def of(
        cls, protocol: RrDuFields, run: TrainedRun, request: ForgetRequest
    ) -> "WalkSchedule":
        """Use the hyperparameters, fitting those at their defaults to the run."""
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
        if own_steps or not isinstance(variant, NearInitialVariant):
            return cls(hops=hops, rows=rows)
        if protocol.hops is None and protocol.local_batches == RrDuFields.local_batches:
            # The size of a peer's forget set is not public; removal of an entire peer
            # is.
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
        """Return a fresh step rule."""
        if self.origin is None:
            if protocol.optimizer == "adam":
                return Adam(protocol.learning_rate)
            return ConstantRate(protocol.learning_rate)
        weights = self.origin[: run.model.num_parameters]
        sizes = weights[weights != 0].abs()
        if run.model.convex or not len(sizes):
            return DistanceOverGradients(self.origin)
        rate = min(
            _OF_A_WEIGHT * float(sizes.median()),
            _OF_TRAINING * run.config.local.learning_rate,
        )
        return Adam(rate)

    def factor(self, done: float) -> float:
        """Return the step multiplier after the fraction ``done`` of the walk.

        Fitted steps decay to 0; otherwise the model would be biased towards the last
        holders' data.
        """
        return 1.0 if self.origin is None else min(done / _WARMUP, 1 - done)
