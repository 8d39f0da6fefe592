"""The ``one-shot-newton`` protocol: hyperparameters and choice of variant by model.

It follows the idea of Wu et al., *Certified Unlearning in Decentralized Federated
Learning* (arXiv 2601.06436): the requester corrects the model and broadcasts the
result. The stored statistics, the bound and the exact variant are ours; see
``docs/one-shot.md``.
"""

import math
from dataclasses import dataclass, replace
from typing import Literal

from dfl_unlearn._core import validate
from dfl_unlearn.accounting.ledger.entries import NoiseMode
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.record.plan import RecordPart
from dfl_unlearn.engine.run_events import CORRECTS
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.engine.training import curvature_statistics as stored
from dfl_unlearn.engine.training.pausable_stopwatch import untimed
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.contracts import Cost, Outcome, protocols
from dfl_unlearn.unlearning.protocols.newton import pipeline
from dfl_unlearn.unlearning.protocols.newton.newton_fisher import (
    SECOND_ORDER,
    NewtonFisher,
)
from dfl_unlearn.unlearning.protocols.one_shot.exact_variant import unlearn_exactly
from dfl_unlearn.unlearning.protocols.one_shot.noisy_variants import (
    StoredFactorsVariant,
    StoredHessianVariant,
    StoredStatisticsVariant,
)
from dfl_unlearn.unlearning.support import ProtocolSupport, SupportAttributes

_LARGEST_CAP = 0.06
_CAP_AT_UNIT_L2 = 6e-4


@protocols.register("one-shot-newton")
@dataclass(frozen=True, kw_only=True)
class OneShotNewton(SupportAttributes):
    """One correction at the requester, from stored curvature, then one broadcast.

    The requester reads the forget set and statistics stored at the end of training; no
    peer reads a retained sample. The result depends on the model:

    - ``ridge-head``: ``exact``, bitwise equal to retraining. No noise is added, and the
      settings below have no effect.
    - Other strongly convex models: one Newton step and Gaussian noise, ``certified``.
      If the step's error bound exceeds the cap, the solver of ``newton-fisher``
      continues on all retained data, and a note says so.
    - Neural networks: one Kronecker-factored Fisher step and noise, ``heuristic``.

    A run without statistics gets them computed first. Either way their cost is
    ``outcome.preparation``, not part of ``outcome.cost``. See ``docs/one-shot.md``.

    Attributes:
        epsilon: Privacy loss of the release.
        delta: Failure probability of the guarantee.
        scope: ``joint`` covers an observer of all peers' final models. ``view_joint``
            covers all messages after the request; it needs a single owner, a strongly
            convex model and stored statistics, and exceeding the cap then raises an
            error.
        residual_cap: Public bound on the distance to the exact minimizer; the noise is
            calibrated to it. None means 0.0006 / sqrt(l2), at most 0.06, for a convex
            classifier, and 0.001 for any other model.
        noise_mode: ``simulated`` or ``secure``, as in ``NewtonFisher``.

    Example:
        >>> from dfl_unlearn import ForgetRequest, PeerData, simulate, unlearn
        >>> data = PeerData.load("digits", peers=8).with_features("random", width=64)
        >>> run = simulate("ring", data, "ridge-head")
        >>> outcome = unlearn(run, ForgetRequest.whole_peer(3), "one-shot-newton")
        >>> outcome.certificate.status, outcome.cost.messages
        ('exact', 7)
    """

    epsilon: float = 1.0
    delta: float = 1e-5
    scope: Literal["joint", "view_joint"] = "joint"
    residual_cap: float | None = None
    noise_mode: NoiseMode = "simulated"

    def __post_init__(self) -> None:
        """Validate the hyperparameters."""
        validate.one_of(("joint", "view_joint"), scope=self.scope)
        self._as_newton_fisher(1.0)

    @property
    def supports(self) -> ProtocolSupport:
        """What it supports with these hyperparameters."""
        return ProtocolSupport(
            reads=CORRECTS | {"unreleased state"},
            needs=frozenset({"curvature"}),
            claim="certified",
            serves_local_layers=False,
            refuses_statistics=SECOND_ORDER,
            noised_only=self.scope == "view_joint",
        )

    def held(self, run: TrainedRun, request: ForgetRequest) -> frozenset[RecordPart]:
        """Return all of ``needs``: missing statistics are computed."""
        return self.supports.needs

    def release(self, model: FlatModel) -> NewtonFisher:
        """Return the release hyperparameters for a model, with the cap filled in."""
        cap = NewtonFisher.residual_cap
        if (
            stored.statistics_kind(model) == "hessian"
            and model.loss_name != "squared-error"
        ):
            # The minimizer's norm, and so the noise it tolerates, scales this way.
            cap = min(_CAP_AT_UNIT_L2 / math.sqrt(model.l2), _LARGEST_CAP)
        return self._as_newton_fisher(cap)

    def check_model(self, model: FlatModel, num_classes: int) -> None:
        """Reject a model without statistics, or one that the scope cannot cover."""
        stored.check_model(model)
        if self.supports.noised_only and stored.statistics_kind(model) != "hessian":
            raise UnsupportedRequestError(
                f"scope: must be 'joint' for {model!r}, got 'view_joint', which is for "
                "the noised Newton step of a strongly convex model; leave it out"
            )

    def check(self, run: TrainedRun, request: ForgetRequest) -> None:
        """Reject an unsupported run, request or scope, or a release over budget."""
        self.check_model(run.model, run.data.num_classes)
        statistics = stored.Statistics.find_for_run(run)
        if statistics is None:
            stored.check_statistics_storable(run.model, run.data, run.config)
            if self.supports.noised_only:
                raise UnsupportedRequestError(
                    "scope: must be 'joint' for a run without stored statistics, got "
                    "'view_joint'; computing them now sends sums over the forget set "
                    "without noise. Leave it out, or train without noise and with "
                    "record=RecordPlan.for_protocols(OneShotNewton)"
                )
            statistics = stored.Statistics(shared={})
        for applies, got in (
            (len(request.peers) > 1, "several owners"),
            (request.leaves, "an owner that leaves"),
            (
                statistics.holder not in (None, request.requester),
                f"statistics that peer {statistics.holder} holds",
            ),
        ):
            if applies and self.supports.noised_only:
                raise UnsupportedRequestError(
                    f"scope: must be 'joint' for a request with {got}, got "
                    "'view_joint'; a message without noise is needed: leave it out"
                )
        if stored.statistics_kind(run.model) != "ridge":
            pipeline.check_run_request_and_budget(
                self._variant(run, request, statistics), run, request
            )

    def predicted_shift(self, run: TrainedRun, request: ForgetRequest) -> float:
        """Return the public sensitivity to which the noise will be calibrated."""
        if stored.statistics_kind(run.model) == "ridge":
            return 0.0
        variant = self._variant(run, request, stored.Statistics(shared={}))
        return variant.planned_releases(run).sensitivity

    def unlearn(self, run: TrainedRun, request: ForgetRequest, rng: RngTree) -> Outcome:
        """Correct the model at the requester and broadcast it.

        Args:
            run: The trained run.
            request: The resolved request.
            rng: The run's random streams.

        Returns:
            The outcome; its personal state is the reduced statistics.

        Raises:
            ResidualExceedsCapError: If ``residual_cap`` is exceeded; nothing is
                released.
        """
        statistics, cost = (
            stored.Statistics.find_for_run(run),
            run.info.get(stored.PREPARATION),
        )
        with untimed():
            if statistics is None or not stored.match_features(statistics, run):
                statistics, cost = stored.compute_curvature_statistics(run)
            elif statistics.holder is not None:
                cost = None  # an earlier request has reported it
        if stored.statistics_kind(run.model) == "ridge":
            outcome, reduced = unlearn_exactly(self, run, request, statistics)
        else:
            variant = self._variant(run, request, statistics)
            outcome = pipeline.unlearn(variant, run, request, rng)
            reduced = variant.statistics
        retained = run.data.without(request)
        return replace(
            outcome,
            protocol=self,
            personal=reduced.to_personal_state(
                outcome.state, retained, request.requester
            ),
            preparation=None if cost is None else Cost(**cost),
        )

    def _variant(
        self, run: TrainedRun, request: ForgetRequest, statistics: stored.Statistics
    ) -> StoredStatisticsVariant:
        convex = stored.statistics_kind(run.model) == "hessian"
        kind = StoredHessianVariant if convex else StoredFactorsVariant
        return kind(self.release(run.model), run, request, statistics)

    def _as_newton_fisher(self, default_cap: float) -> NewtonFisher:
        return NewtonFisher(
            epsilon=self.epsilon,
            delta=self.delta,
            scope=self.scope,
            residual_cap=default_cap
            if self.residual_cap is None
            else self.residual_cap,
            noise_mode=self.noise_mode,
            recovery_rounds=0,
        )
