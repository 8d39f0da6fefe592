"""Variant that moves all peers' models towards the fixed point of D-SGD.

Models are sent only to neighbours; one scalar is all-reduced per evaluation to decide
when to stop. ``residual_cap`` bounds the Frobenius distance of all models jointly, so
they form one release.
"""

import numpy as np
from torch import Tensor

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.models.curvature.objective_and_operators import Objective
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.certificates.dsgd_fixed_point import (
    FixedPointEquation,
    newton_solve_fixed_point,
)
from dfl_unlearn.unlearning.certificates.shared_assumptions import (
    stacked_convexity_assumption,
    strong_convexity_assumptions,
)
from dfl_unlearn.unlearning.context import ProtocolContext
from dfl_unlearn.unlearning.protocols.newton.error_bounds import (
    PriorBound,
    infinite_bound,
    why_no_bound,
)
from dfl_unlearn.unlearning.protocols.newton.variant_base_class import (
    FLOAT_BYTES,
    Correction,
    NewtonVariant,
    Release,
)


class FixedPointVariant(NewtonVariant):
    """``target="dsgd_fixed_point"``: every peer has its own target."""

    target = "fixed point"
    target_in_full = "fixed point of D-SGD on the retain set"

    def check(self, run: TrainedRun, request: ResolvedRequest) -> None:
        """Reject training whose fixed point is unknown."""
        FixedPointEquation(run, run.data.without(request))

    def correct(self, peers: ProtocolContext, objective: Objective) -> Correction:
        """Take Newton steps on the residual of D-SGD."""
        protocol, run, transport = self.protocol, peers.run, peers.transport
        equation = FixedPointEquation(run, peers.retain)
        path = newton_solve_fixed_point(
            equation,
            self.starting_models(run).double(),
            target=protocol.residual_cap * equation.contraction,
            least_steps=protocol.newton_steps,
            most_steps=protocol.newton_steps_max,
        )
        payload = FLOAT_BYTES * run.model.size
        peers.count(solver_iterations=path.gossip_rounds)
        for _ in range(path.evaluations):
            peers.compute(equation.rows)
            transport.exchange("model", payload)
            transport.all_reduce("residual norm", FLOAT_BYTES, peers.request.requester)
        for _ in range(path.gossip_rounds):
            peers.compute(0, hvps=equation.rows)
            transport.exchange("correction", payload)
        return Correction(
            rows=path.state,
            models=self.starting_models(run).double(),
            move=None,
            weights=np.ones(run.topology.n),
            distance=path.residuals[-1] / equation.contraction,
            residuals=path.residuals,
            summed=True,
        )

    def prior_bound(self, run: TrainedRun, request: ResolvedRequest) -> PriorBound:
        """Return an infinite bound, with the reason."""
        why = "for the stack (training records no residual of it)"
        return infinite_bound(why_no_bound(run) or why)

    def norm_for_residual_cap(self, rows: Tensor) -> float:
        """Return the Frobenius norm."""
        return float(rows.norm(dim=1).norm())

    def add_noise(self, correction: Correction, release: Release) -> Tensor:
        """Release all models at once."""
        return release(correction.rows)

    def send(
        self, peers: ProtocolContext, correction: Correction, noised: Tensor
    ) -> Tensor:
        """Send nothing: every peer computed its own model."""
        return noised

    def distance_note(self, request: ResolvedRequest) -> str:
        """Describe how the bound on the distance was measured."""
        return (
            "|R-| / mu over the stack of all peers' models, where R- is the residual "
            "of D-SGD on the retain set, in float64; at most the cap"
        )

    def model_assumptions(self, run: TrainedRun) -> list[Assumption]:
        """Return the assumptions under which D-SGD contracts."""
        return [
            strong_convexity_assumptions(run.model)[0],
            stacked_convexity_assumption(run),
        ]

    def release_assumptions(self, run: TrainedRun) -> list[Assumption]:
        """Return the assumption that the cap covers all models jointly."""
        return [
            Assumption(
                name="one release",
                value="all peers' models at once, with independent noise on each",
                source="proven",
                note="the cap bounds the joint sensitivity of all models; recovery "
                "rounds use only the retain set and are post-processing",
            )
        ]

    def exposure(self, run: TrainedRun, request: ResolvedRequest) -> tuple[str, ...]:
        """List the messages between neighbours."""
        return (
            "the models and corrections that neighbours exchange are not noised: "
            f"scope {self.protocol.scope} covers only the final models",
        )

    def notes(self, run: TrainedRun, request: ResolvedRequest) -> tuple[str, ...]:
        """Return no note, since no result is sent."""
        return ()
