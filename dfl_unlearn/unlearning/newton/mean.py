"""The variant that corrects the mean model and hands one noised model to all peers.

The target is the minimizer of the network's objective on what is kept. Gradients and
curvature are sums over all peers (``path``), and the gradient at the corrected model
bounds its distance (``docs/derivations.md`` D4).
"""

import math

import numpy as np
from torch import Tensor

from dfl_unlearn._base.assumption import Assumption
from dfl_unlearn.curvature.operators import Objective
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.messages.transport import Transport
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.newton.bounds import PriorBound, bound_after_step
from dfl_unlearn.unlearning.newton.curvature import check_curvature, curvature_claim
from dfl_unlearn.unlearning.newton.path import mean_path
from dfl_unlearn.unlearning.newton.variant import FLOAT_BYTES, Correction, Variant

GRADIENT_BOUND = (
    "|grad F-| / lambda at the corrected model, in float64 over all retained rows"
)


class MeanModel(Variant):
    """Newton steps from the mean of all models; the default.

    Attributes:
        cap_share: Share of the cap that the corrected mean model may use up.
        also_exposed: What is sent without noise besides the sums.
    """

    cap_share = 1.0
    also_exposed = ""

    def check(self, run: TrainedRun, request: ForgetRequest) -> None:
        """Refuse a model or request that the curvature is not defined for."""
        check_curvature(self.protocol, run, request)

    def correct(
        self,
        run: TrainedRun,
        kept: Objective,
        request: ForgetRequest,
        rng: RngTree,
        transport: Transport,
    ) -> Correction:
        """Correct the mean model and give every peer its part."""
        protocol, n, provable = self.protocol, run.topology.n, self.measures(run)
        start = self.starting_models(run).mean(0)
        models = self.aligned_models(run, transport)
        transport.all_reduce(
            "mean model", FLOAT_BYTES * run.model.size, request.requester
        )
        aims = provable and not protocol.assume_stationary
        gradient_norm = self.cap_share * protocol.residual_cap * kept.model.l2
        path = mean_path(
            protocol,
            run,
            kept,
            start,
            request,
            rng,
            transport,
            target=gradient_norm if aims else None,
            measures=provable,
        )
        mean = Correction(
            rows=path.theta.expand(n, -1),
            models=models,
            move=path.theta - start,
            weights=np.ones(n),
            distance=path.residuals[-1] / run.model.l2 if provable else math.inf,
            residuals=path.residuals,
            summed=aims,
            solver_residuals=path.solver_residuals,
            solver_iterations=path.solver_iterations,
            sample_gradients=path.sample_gradients,
            hvps=path.hvps,
            note=path.note,
        )
        return self.share_out(mean, run, kept, request, rng, transport)

    def aligned_models(self, run: TrainedRun, transport: Transport) -> Tensor:
        """Return the peers' models before the correction, ``(N, P)`` float64."""
        return self.starting_models(run)

    def share_out(
        self,
        mean: Correction,
        run: TrainedRun,
        kept: Objective,
        request: ForgetRequest,
        rng: RngTree,
        transport: Transport,
    ) -> Correction:
        """Return what peers make of the corrected mean model: they take it."""
        return mean

    def prior_bound(self, run: TrainedRun, request: ForgetRequest) -> PriorBound:
        """Return the bound after one step that is solved exactly."""
        theta = self.starting_models(run).mean(0)
        return bound_after_step(self.protocol, run, request, theta)

    def distance_note(self, request: ForgetRequest) -> str:
        """Say how the bound on the distance was measured."""
        return f"{GRADIENT_BOUND}; at most the cap"

    def curvature_assumptions(self, *, bounded: bool) -> list[Assumption]:
        """Return what an inexact curvature adds to the claim."""
        return curvature_claim(self.protocol, bounded=bounded)

    def release_assumptions(self, run: TrainedRun) -> list[Assumption]:
        """Add secure aggregation, which a claim about all messages rests on."""
        assumptions = super().release_assumptions(run)
        if self.protocol.views:
            assumptions.append(
                Assumption(
                    name="secure aggregation",
                    value="sums over all peers before the release",
                    source="assumed",
                    note="what is summed, the sums and the points they are taken at "
                    "stay hidden from everybody but the requester; the simulator does "
                    "not do this",
                )
            )
        return assumptions

    def exposure(self) -> tuple[str, ...]:
        """Name the sums over all peers, unless they are assumed to be hidden."""
        if self.protocol.views:
            return ()
        return (
            "sums over all peers of models, and of the gradients and curvature "
            f"that the correction takes, carry no noise: scope {self.protocol.scope} "
            f"covers final models{self.also_exposed}",
        )
