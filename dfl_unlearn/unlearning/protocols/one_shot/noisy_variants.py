"""The variants that release a noised model: from a Hessian, or Kronecker factors.

Noise, ledger and certificate are those of ``newton-fisher`` (``newton.pipeline``);
only the correction differs.
"""

import math
from abc import abstractmethod
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.messages.transport import Transport
from dfl_unlearn.engine.rejected_attempts import HINDSIGHT
from dfl_unlearn.engine.rounds.global_objective import objective_sample_weights
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.engine.training.curvature_statistics import (
    Statistics,
    label_sampling_uniforms,
)
from dfl_unlearn.errors import ResidualExceedsCapError
from dfl_unlearn.models.curvature.objective_and_operators import Objective
from dfl_unlearn.models.curvature.stored import newton_step
from dfl_unlearn.models.curvature.stored.kfac_step import (
    kfac_layers,
    kfac_step_and_cost,
    kronecker_factor_sums,
)
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.protocols.newton.correction_solvers import (
    correct_mean_model,
)
from dfl_unlearn.unlearning.protocols.newton.error_bounds import (
    PriorBound,
    infinite_bound,
)
from dfl_unlearn.unlearning.protocols.newton.hyperparameters import NewtonFields
from dfl_unlearn.unlearning.protocols.newton.variant_base_class import (
    FLOAT_BYTES,
    Correction,
    NewtonVariant,
)
from dfl_unlearn.unlearning.protocols.one_shot import transfer_to_requester


class StoredStatisticsVariant(NewtonVariant):
    """Correction of one request at its requester, from stored statistics.

    Attributes:
        statistics: The stored statistics; ``correct`` replaces them with reduced ones.
        contents: Their description in the certificate.
    """

    method = "one-shot-newton"
    contents = ""

    def __init__(
        self,
        protocol: NewtonFields,
        run: TrainedRun,
        request: ForgetRequest,
        statistics: Statistics,
    ) -> None:
        """Store the release hyperparameters and the statistics."""
        super().__init__(protocol)
        self.statistics = statistics
        self._exposure = transfer_to_requester.statistics_exposure(
            run, request, self.contents
        )

    def check(self, run: TrainedRun, request: ForgetRequest) -> None:
        """Do nothing; ``OneShotNewton.check`` validates the run."""

    def correct(
        self,
        run: TrainedRun,
        kept: Objective,
        request: ForgetRequest,
        rng: RngTree,
        transport: Transport,
    ) -> Correction:
        """Reduce the statistics and take the step."""
        transfer_to_requester.send_statistics_to_requester(
            transport, self.statistics, request.requester
        )
        correction = self.step(run, kept, request, transport)
        self.statistics = transfer_to_requester.assign_statistics_holder(
            transport, self.statistics, request
        )
        return correction

    @abstractmethod
    def step(
        self,
        run: TrainedRun,
        kept: Objective,
        request: ForgetRequest,
        transport: Transport,
    ) -> Correction:
        """Return the correction, once the requester has the statistics."""

    def prior_bound(self, run: TrainedRun, request: ForgetRequest) -> PriorBound:
        """Return an infinite bound, with the reason."""
        return infinite_bound("for a step from stored statistics")

    def observers_covered(
        self, run: TrainedRun, request: ForgetRequest
    ) -> tuple[str, ...]:
        """Return only the public: every peer received the statistics."""
        return ("public",)

    def exposure(self) -> tuple[str, ...]:
        """List the statistics and the model stored with them."""
        return (
            *self._exposure,
            "the reduced statistics include the model at which they were computed, "
            "which was trained on the forget set: an observer of them is not "
            "covered, and every later release spends this request's privacy budget "
            "again (see the ledger)",
        )


class StoredHessianVariant(StoredStatisticsVariant):
    """One Newton step, certified by its own error bound (``docs/derivations.md`` D27).

    Whether the bound meets the cap depends on the forget set. The certificate is
    therefore the same in both cases, and only the outcome's note distinguishes them.
    """

    contents = "sums of gradients and Hessians"

    def step(
        self,
        run: TrainedRun,
        kept: Objective,
        request: ForgetRequest,
        transport: Transport,
    ) -> Correction:
        """Take the step; if its bound exceeds the cap, continue with the solver."""
        protocol, model, requester = self.protocol, run.model, request.requester
        gradients = self._subtract_forget_set(run, kept, request, transport)
        shared = self.statistics.shared
        start = shared["point"]
        found = newton_step.newton_step(
            model,
            shared["sums"],
            start,
            shared["maxima"],
            rounding=float(shared["rounding"]),
        )
        gradients += transfer_to_requester.log_gradient_counts(
            transport, {requester: newton_step.newton_step_cost(model)}
        )
        self._bound = found.distance
        correction = replace(
            _correction_without_bound(run, start, found.move, gradients),
            distance=found.distance,
            residuals=(found.gradient_norm,),
        )
        if found.distance <= protocol.residual_cap or protocol.views:
            return correction
        transport.broadcast(requester, "model", FLOAT_BYTES * model.size, "tree")
        path = correct_mean_model(
            protocol,
            run,
            kept,
            start + found.move,
            request,
            run.rng,
            transport,
            target=protocol.residual_cap * model.l2,
            measures=True,
        )
        return replace(
            _correction_without_bound(
                run, start, path.theta - start, gradients + path.sample_gradients
            ),
            rows=path.theta.expand(run.topology.n, -1),
            distance=path.residuals[-1] / model.l2,
            residuals=(found.gradient_norm, *path.residuals),
            hvps=path.hvps,
            solver_iterations=path.solver_iterations,
            note="The error bound of the single step exceeded "
            f"residual_cap={protocol.residual_cap:.3g}, so one-shot-newton "
            "continued with the solver of newton-fisher on all retained data; "
            "its cost includes that. The model ridge-head never needs this.",
        )

    def _subtract_forget_set(
        self,
        run: TrainedRun,
        kept: Objective,
        request: ForgetRequest,
        transport: Transport,
    ) -> int:
        """Subtract the forget set and apply the new weights; return the work.

        The weights of all samples change by a common factor. Under uniform peer weights
        an owner's retained samples change by a different one, which its local sums
        correct.
        """
        model, data = run.model, run.data
        shared, own = self.statistics.shared, dict(self.statistics.own)
        forgotten = request.mask(data)
        old, new = (
            objective_sample_weights(data, run.config.peer_weighting),
            kept.weights,
        )
        retained = np.flatnonzero(new > 0)
        others = retained[~np.isin(data.owner[retained], request.peers)]
        sample = (others if len(others) else retained)[0]
        factor = growth = float(new[sample] / old[sample])
        total = factor * shared["sums"]
        for owner in request.peers:
            mine = data.owner == owner
            part, _ = newton_step.gradient_and_hessian_sums(
                model, data.store, forgotten & mine, shared["point"]
            )
            weight = factor * float(old[mine].max())
            total -= weight * part
            if owner in own and (after := float(new[mine].max())):
                own[owner] = own[owner] - part
                total += (after - weight) * own[owner]
                growth += abs(after - weight) * float(data.sizes[owner])
            else:
                own.pop(owner, None)
        # The accumulated error is scaled, and the subtracted terms add as much again.
        rounding = shared[
            "rounding"
        ] * growth + 2 * growth * newton_step.rounding_error_bound(
            model, len(data.store)
        )
        self.statistics = Statistics(
            shared={**shared, "sums": total, "rounding": rounding}, own=own
        )
        counts, each = (
            transfer_to_requester.forget_set_size_per_owner(run, request),
            newton_step.hessian_cost_per_sample(model),
        )
        gradients = transfer_to_requester.log_gradient_counts(
            transport, {i: m * each for i, m in counts.items()}
        )
        transfer_to_requester.gather_forget_set_at_requester(
            transport, counts, request.requester, sums_bytes=total.nbytes
        )
        return gradients

    def prior_bound(self, run: TrainedRun, request: ForgetRequest) -> PriorBound:
        """Report the bound after the single step, whether or not it met the cap."""
        return replace(
            super().prior_bound(run, request),
            sentence=f"bound on the distance after the one step: {self._bound:.6g}",
        )

    def distance_note(self, request: ForgetRequest) -> str:
        """Describe how the bound on the distance was measured."""
        solver = "; where that is above the cap, |grad F-| / lambda after the solver"
        return (
            "the error bound of one Newton step, from the stored sums and the forget "
            f"set{'' if self.protocol.views else solver}; at most the cap"
        )

    def exposure(self) -> tuple[str, ...]:
        """Add the solver's messages, unless the scope rules them out."""
        solver = (
            "if the bound of the single step exceeds the cap, the solver's "
            "all-reduced sums are not noised, and the fact that it runs reveals "
            "information about the forget set: scope joint covers only the final "
            "models"
        )
        return (*super().exposure(), *(() if self.protocol.views else (solver,)))

    def cap_exceeded_error(self, correction: Correction) -> ResidualExceedsCapError:
        """Return the error for a distance above ``residual_cap``."""
        remedy = "Use scope='joint', which continues with the solver"
        return ResidualExceedsCapError(
            "residual_cap: the corrected model could not be shown to lie within "
            f"{self.protocol.residual_cap:g} of the exact minimizer; nothing was "
            f"released. {remedy if self.protocol.views else 'Use retrain'}, or choose "
            f"a larger cap for all requests in advance; {HINDSIGHT}",
            evidence=f"the bound on the distance is {correction.distance:.3g}",
        )


class StoredFactorsVariant(StoredStatisticsVariant):
    """One Kronecker-factored Fisher step in a trust region; always heuristic."""

    contents = "Kronecker factors of the Fisher information"

    def step(
        self,
        run: TrainedRun,
        kept: Objective,
        request: ForgetRequest,
        transport: Transport,
    ) -> Correction:
        """Step from the common model, away from the forget set."""
        data, config, shared = run.data, run.config, self.statistics.shared
        forgotten, requester = request.mask(data), request.requester
        # Choosing the damping needs every forgotten sample.
        size = data.store.inputs[0].nbytes + data.store.labels[0].nbytes
        counts = transfer_to_requester.forget_set_size_per_owner(run, request)
        transfer_to_requester.gather_forget_set_at_requester(
            transport, counts, requester, sample_bytes=size
        )
        weights = shared["weights"].numpy()
        forget = replace(kept, weights=np.where(forgotten, weights, 0.0))
        left = torch.from_numpy(np.where(forgotten, 0.0, weights))
        point = shared["point"].to(config.torch_dtype)
        part = kronecker_factor_sums(forget, point, label_sampling_uniforms(run))
        retained = replace(part, sums=shared["sums"] - part.sums)
        start = (
            run.state.mean()
        )  # ``point``, or the model broadcast by an earlier request
        move, spent = kfac_step_and_cost(
            forget,
            start.to(config.torch_dtype),
            retained,
            retained_weight=float(left.sum()),
            step_sizes=_summed_learning_rates(run),
        )
        self.statistics = Statistics(
            shared={**shared, "sums": retained.sums, "weights": left}
        )
        gradients = transfer_to_requester.log_gradient_counts(
            transport, {requester: part.work + spent}
        )
        return _correction_without_bound(run, start, move, gradients)

    def distance_note(self, request: ForgetRequest) -> str:
        """Return an empty string: no distance is bounded."""
        return ""

    def curvature_assumptions(self, *, bounded: bool) -> list[Assumption]:
        """Return the assumption on the Kronecker approximation."""
        return [
            Assumption(
                name="Fisher error",
                value="one Kronecker product per layer",
                source="estimated",
                note="its error relative to the Hessian is not bounded, and the "
                "damping depends on the forget set",
            )
        ]

    def notes(self, run: TrainedRun, request: ForgetRequest) -> tuple[str, ...]:
        """Report how many parameters the step leaves unchanged."""
        layers = kfac_layers(run.model)
        parts = (s for layer in layers for s in (layer.weight, layer.bias) if s)
        if others := run.model.size - sum(segment.size for segment in parts):
            return (
                f"{others:,} parameters outside linear and convolutional layers are "
                "not corrected",
            )
        return ()


def _summed_learning_rates(run: TrainedRun) -> float:
    """Return the sum of training's learning rates over a peer's steps, on average."""
    config, local = run.config, run.config.local
    rates = sum(local.rate(t, config.rounds) for t in range(config.rounds))
    return rates * float(local.per_round(run.data.sizes).mean())


def _correction_without_bound(
    run: TrainedRun, start: Tensor, move: Tensor, gradients: int
) -> Correction:
    """Return a step that all peers take, without a bound."""
    n = run.topology.n
    return Correction(
        rows=(start + move).expand(n, -1),
        models=start.expand(n, -1),
        move=move,
        weights=np.ones(n),
        distance=math.inf,
        residuals=(),
        summed=False,
        solver_residuals=(),
        solver_iterations=0,
        sample_gradients=gradients,
        hvps=0,
    )
