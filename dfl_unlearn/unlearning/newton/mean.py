"""The variant that corrects the mean model and hands one noised model to all peers.

The target is the minimizer of the network's objective on what is kept. Gradients and
curvature are sums over all peers (``path``), and the gradient at the corrected model
bounds its distance (``docs/derivations.md`` D4).
"""

import math
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from dfl_unlearn._base.assumption import Assumption
from dfl_unlearn.curvature.operators import Objective
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.messages.transport import Transport
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.newton.bounds import PriorBound, bound_after_step, no_bound
from dfl_unlearn.unlearning.newton.curvature import check_curvature, curvature_claim
from dfl_unlearn.unlearning.newton.path import mean_path
from dfl_unlearn.unlearning.newton.variant import (
    FLOAT_BYTES,
    Correction,
    Variant,
    check_viewable,
)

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
        models = self.aligned_models(run, transport)
        start = self.common_start(run, request, transport)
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

    def common_start(
        self, run: TrainedRun, request: ForgetRequest, transport: Transport
    ) -> Tensor:
        """Return the point that the steps start from, ``(P,)`` float64."""
        payload = FLOAT_BYTES * run.model.size
        transport.all_reduce("mean model", payload, request.requester)
        return self.starting_models(run).mean(0)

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
        if self.protocol.assume_secure_aggregation:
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
        """Name the sums over all peers, unless the claim covers them."""
        if self.protocol.views:
            return ()
        return (
            "sums over all peers of models, and of the gradients and curvature "
            f"that the correction takes, carry no noise: scope {self.protocol.scope} "
            f"covers final models{self.also_exposed}",
        )


class FromZero(MeanModel):
    """The same steps from zero, for claims about all messages.

    Every point and every sum follows from retained rows and public sizes, so they are
    the same without the forgotten rows. The minimizer does not depend on the start, and
    the number of steps only as the logarithm of its distance.
    """

    def check(self, run: TrainedRun, request: ForgetRequest) -> None:
        """Refuse a model whose result would depend on the start."""
        check_viewable(run)

    def common_start(
        self, run: TrainedRun, request: ForgetRequest, transport: Transport
    ) -> Tensor:
        """Return zeros, which takes no message."""
        return torch.zeros(run.model.size, dtype=torch.float64)

    def correct(
        self,
        run: TrainedRun,
        kept: Objective,
        request: ForgetRequest,
        rng: RngTree,
        transport: Transport,
    ) -> Correction:
        """Solve, and tell the user that this is no correction of what was trained."""
        return replace(
            super().correct(run, kept, request, rng, transport),
            move=None,
            note=f"Under scope {self.protocol.scope}, Newton/Fisher does not use the "
            "trained models: it solves again from zero on the retained rows, so that "
            "no message tells of the forgotten ones.",
        )

    def exposure(self) -> tuple[str, ...]:
        """Say what the sums give away of the rows that stay."""
        return (
            "sums over the retained rows carry no noise: with those of a later "
            "request they give away the rows that it forgets",
        )

    def prior_bound(self, run: TrainedRun, request: ForgetRequest) -> PriorBound:
        """Say why there is none."""
        return no_bound("for steps that start from zero")

    def release_assumptions(self, run: TrainedRun) -> list[Assumption]:
        """Add why the sums before the release tell nothing."""
        return [
            *super().release_assumptions(run),
            Assumption(
                name="messages before the release",
                value="sums over retained rows, from a start at zero",
                source="proven",
                note="neither forgotten rows nor trained models enter them, so the "
                "reference sends the same; retained rows are not hidden",
            ),
        ]
