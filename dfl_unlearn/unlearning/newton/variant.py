"""What a variant of Newton/Fisher provides: its correction, noise and sentences."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._base.assumption import Assumption
from dfl_unlearn.curvature.operators import Objective
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.folder.refusals import HINDSIGHT
from dfl_unlearn.engine.messages.transport import Transport, multiples
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.errors import ResidualExceedsCapError, UnsupportedRequestError
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.certificates.cap import ROUNDING_SHARE
from dfl_unlearn.unlearning.certificates.parties import (
    convexity,
    covered_observers,
    held_multiples,
)
from dfl_unlearn.unlearning.newton.bounds import PriorBound
from dfl_unlearn.unlearning.newton.fields import NewtonFields
from dfl_unlearn.unlearning.newton.noise import ReleasePlan, calibrate

UNNOISED = "unnoised"
"""Slot of a state with the corrected models before the noise."""


FLOAT_BYTES = 8
"""Bytes of one number of a correction."""

Release = Callable[[Tensor], Tensor]
"""Charges the ledger and returns its argument with noise."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Correction:
    """Every peer's corrected model, and how far it may be from its target.

    Attributes:
        rows: Models before the noise, shape ``(N, P)`` float64.
        models: What peers add their part of a correction to, shape ``(N, P)`` float64:
            their own models, aligned first where the protocol says so.
        move: What was added to the mean model, shape ``(P,)``; None where the
            steps did not start there.
        weights: The multiple of ``move`` that each peer takes, shape ``(N,)``, with
            what its way there makes of it.
        distance: Bound on the largest distance of a peer's model to its target; for a
            stack on the Frobenius distance of all; inf where nothing is proven.
        residuals: Norms of what is to vanish, at the start and after every step.
        summed: Whether these are norms of sums over all peers that bound distances.
        solver_residuals: Of the linear solver.
        solver_iterations: Its iterations.
        sample_gradients: Per-sample gradients taken.
        hvps: Per-sample Hessian-vector products taken.
        note: A sentence for the user about the correction; empty for none.
    """

    rows: Tensor
    models: Tensor
    move: Tensor | None
    weights: NDArray[np.float64]
    distance: float
    residuals: tuple[float, ...]
    summed: bool
    solver_residuals: tuple[float, ...]
    solver_iterations: int
    sample_gradients: int
    hvps: int
    note: str = ""


def check_viewable(run: TrainedRun) -> None:
    """Refuse a model for which nothing can be claimed about all messages."""
    if not (run.model.convex and run.model.l2 > 0):
        raise UnsupportedRequestError(
            "scope: must be 'joint' or 'release' for a model that is not strongly "
            f"convex, got a view with convex={run.model.convex}, "
            f"l2={run.model.l2:g}; nothing bounds a correction there that no "
            "message may check"
        )


class Variant(ABC):
    """One way to correct and release; by default all peers take one noised model.

    Attributes:
        protocol: The settings.
        method: Registered name of the protocol that it belongs to.
        target: What corrected models are compared with, in a word or two.
        target_in_full: The same for the certificate's notes.
        sent: What the log of messages calls the vector that goes to all peers.
        held: What a certificate calls a peer's copy of it.
        distance_includes: What a refusal adds about the distance.
    """

    method = "newton-fisher"
    target = "minimizer"
    target_in_full = "minimizer of the retained objective"
    sent = "noised model"
    held = "the noised model"
    distance_includes = ""

    def __init__(self, protocol: NewtonFields) -> None:
        """Take the settings."""
        self.protocol = protocol

    # The correction.

    @abstractmethod
    def check(self, run: TrainedRun, request: ForgetRequest) -> None:
        """Refuse a run that this variant cannot correct."""

    @abstractmethod
    def correct(
        self,
        run: TrainedRun,
        kept: Objective,
        request: ForgetRequest,
        rng: RngTree,
        transport: Transport,
    ) -> Correction:
        """Return every peer's model before the noise; ``kept`` is the objective."""

    @abstractmethod
    def prior_bound(self, run: TrainedRun, request: ForgetRequest) -> PriorBound:
        """Return how far the correction can be off, as known before it is taken."""

    def starting_models(self, run: TrainedRun) -> Tensor:
        """Return the models that a correction starts from, ``(N, P)`` float64.

        After a request with ``secret_state`` they are those from before its noise.
        """
        secret = self.protocol.state_policy == "secret_state"
        kept = run.state.slots.get(UNNOISED) if secret else None
        return (run.state.params if kept is None else kept).double()

    def measures(self, run: TrainedRun) -> bool:
        """Tell whether the correction will come with a finite bound on its distance."""
        return run.model.convex and run.model.l2 > 0

    def capped_norm(self, rows: Tensor) -> float:
        """Return the size of ``(N, P)`` models in the norm that the cap is about."""
        return float(rows.norm(dim=1).max())

    # The noise.

    def noise(
        self, run: TrainedRun, correction: Correction | None = None
    ) -> ReleasePlan:
        """Return the releases; their cost is known without the correction."""
        shift = self.shift(run, correction)
        return calibrate(self.protocol, shift, coordinates=run.model.size)

    def shift(self, run: TrainedRun, correction: Correction | None) -> float:
        """Return the distance to hide: the public cap, but for ``oracle_residual``."""
        if correction is not None and self.protocol.calibration == "oracle_residual":
            return correction.distance + self.rounding(run, correction)
        return self.protocol.residual_cap * (1 + ROUNDING_SHARE)

    def rounding(self, run: TrainedRun, correction: Correction) -> float:
        """Return how far rounding to the run's dtype may move the corrected models."""
        ulp = torch.finfo(run.state.params.dtype).eps
        return 2 * ulp * self.capped_norm(correction.rows)

    def noised(
        self,
        run: TrainedRun,
        request: ForgetRequest,
        correction: Correction,
        release: Release,
    ) -> Tensor:
        """Return every peer's model with its noise, ``(N, P)`` float64."""
        held = multiples(run.topology, request.requester, self.protocol.dissemination)
        return torch.from_numpy(held)[:, None] * release(correction.rows[0])

    def noise_share(self, correction: Correction) -> float:
        """Return the multiple of the noise at a peer, as a root mean square."""
        return 1.0

    def send(
        self, run: TrainedRun, request: ForgetRequest, transport: Transport
    ) -> None:
        """Carry the result to all peers."""
        transport.broadcast(
            request.requester,
            self.sent,
            run.model.size * self.number_bytes(run),
            self.protocol.dissemination,
            run.rng.numpy(
                "walk", who=request.requester, request=request.request_id, draw=1
            ),
        )

    def number_bytes(self, run: TrainedRun) -> int:
        """Return the bytes of one number of what is sent."""
        return run.state.params.element_size()

    # The sentences.

    @abstractmethod
    def distance_note(self, request: ForgetRequest) -> str:
        """Say how the bound on the distance was measured."""

    @abstractmethod
    def exposure(self) -> tuple[str, ...]:
        """Say which messages about the correction the claim does not cover."""

    def covered(self, run: TrainedRun, request: ForgetRequest) -> tuple[str, ...]:
        """Return the observers that a claim about all messages covers."""
        return covered_observers(run, request)

    def model_assumptions(self, run: TrainedRun) -> list[Assumption]:
        """Return what the claim needs of the model."""
        return convexity(run.model)

    def curvature_assumptions(self, *, bounded: bool) -> list[Assumption]:
        """Return what an inexact curvature adds to the claim."""
        return []

    def release_assumptions(self, run: TrainedRun) -> list[Assumption]:
        """Return what the place of the noise adds to the claim."""
        return [
            Assumption(
                name="one release",
                value="all peers start from the same noised model",
                source="proven",
                note="so the joint observer sees one Gaussian release; recovery "
                "rounds use retained rows only and are post-processing",
            )
        ]

    def notes(self, run: TrainedRun, request: ForgetRequest) -> tuple[str, ...]:
        """Say what the way to the peers makes of the result."""
        how = self.protocol.dissemination
        return held_multiples(run, request.requester, how, self.held)

    def cap_missed(self, correction: Correction) -> ResidualExceedsCapError:
        """Return the refusal of a distance above the cap."""
        protocol, spread = self.protocol, self.distance_includes
        return ResidualExceedsCapError(
            f"residual_cap: {protocol.newton_steps_max} corrections did not bring all "
            f"models within {protocol.residual_cap:g} of their exact targets{spread}; "
            "nothing was sent. Raise newton_steps_max, use "
            "curvature='exact_cg' and noise_placement='broadcast_model', or fix a "
            f"larger cap for all requests in advance; {HINDSIGHT}",
            evidence=f"the bound on the distance is {correction.distance:.3g} after "
            f"{len(correction.residuals) - 1} corrections",
        )
