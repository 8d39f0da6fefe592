"""Variants in which peers add a multiple of the correction to their local models.

The noise is either added to the broadcast correction (``NoisedCorrectionVariant``) or
drawn by every peer (``IndependentNoiseVariant``); ``docs/derivations.md`` D8 derives
the cost of each.
"""

from dataclasses import replace

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.engine.messages.transport import multiples_after_broadcast
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.models.curvature.objective_and_operators import Objective
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.certificates.correction_weights import (
    check_influence_weights,
    correction_weights,
)
from dfl_unlearn.unlearning.certificates.ledger_bound import INDEPENDENT_RELEASES
from dfl_unlearn.unlearning.context import ProtocolContext
from dfl_unlearn.unlearning.protocols.newton.mean_model_variant import (
    GRADIENT_BOUND,
    MeanModelVariant,
)
from dfl_unlearn.unlearning.protocols.newton.variant_base_class import (
    FLOAT_BYTES,
    Correction,
    Release,
)


class _LocalModelsVariant(MeanModelVariant):
    """Peer i adds a_i times the correction, a_i being its influence weight."""

    cap_share = 0.1  # the rest covers the peers' distance from their mean
    number_bytes = FLOAT_BYTES
    distance_includes = "; this includes the disagreement between the peers' models"

    @property
    def recovery_keeps_guarantee(self) -> bool:
        """False if recovery would mix models that are only covered individually."""
        return not (self.protocol.scope == "release" and self.protocol.recovery_rounds)

    def check(self, run: TrainedRun, request: ResolvedRequest) -> None:
        """Also reject influence weights that are unavailable for this run."""
        super().check(run, request)
        for owner in request.peers:
            check_influence_weights(self.protocol.influence_weights, run, owner)

    def measures(self, run: TrainedRun) -> bool:
        """With ``assume_stationary``, measure only if a certificate is possible."""
        wanted = not self.protocol.assume_stationary or self.recovery_keeps_guarantee
        return super().measures(run) and wanted

    def aligned_models(self, peers: ProtocolContext) -> Tensor:
        """Return the models after the gossip rounds that ``align_to`` requires."""
        protocol, run, transport = self.protocol, peers.run, peers.transport
        models = self.starting_models(run).double()
        if protocol.align_to is None:
            return models
        apart = float((models - models.mean(0)).norm())
        transport.all_reduce("disagreement", FLOAT_BYTES, 0)
        if apart <= protocol.align_to:
            return models
        for _ in range(run.topology.mixing_rounds(protocol.align_to / apart)):
            models = torch.from_numpy(run.topology.weights @ models.numpy())
            transport.exchange(
                "align", run.model.size * run.state.params.element_size()
            )
        return models

    def weights(
        self, peers: ProtocolContext, objective: Objective
    ) -> NDArray[np.float64]:
        """Return the multiple of the correction that each peer adds, ``(N,)``."""
        protocol, run, request, rng = self.protocol, peers.run, peers.request, peers.rng
        how, start = protocol.influence_weights, self.starting_mean(run)
        held = multiples_after_broadcast(
            run.topology, request.requester, protocol.dissemination
        )
        return correction_weights(how, run, request, objective, start, rng) * held

    def distribute_correction(
        self, mean: Correction, peers: ProtocolContext, objective: Objective
    ) -> Correction:
        """Add every peer's part; the bound grows by the largest peer distance."""
        assert mean.move is not None
        run, request, transport = peers.run, peers.request, peers.transport
        how = self.protocol.influence_weights
        weights = self.weights(peers, objective)
        gradients, products = (objective.rows if how == "resolvent" else 0), 0
        if how == "exact":  # the replay and its derivative
            products = int(run.info.get("sample_gradients", 0))
            gradients = 2 * products
        peers.compute(gradients, hvps=products)
        if how != "uniform":
            transport.all_reduce("influence weights", FLOAT_BYTES, request.requester)
        rows = mean.models + torch.from_numpy(weights)[:, None] * mean.move
        distance = mean.distance
        if self.measures(run):
            distance += self.norm_for_residual_cap(rows - mean.rows)
            transport.all_reduce("largest distance", FLOAT_BYTES, request.requester)
        return replace(mean, rows=rows, weights=weights, distance=distance)

    def distance_note(self, request: ResolvedRequest) -> str:
        """Describe how the bound on the distance was measured."""
        return (
            f"{GRADIENT_BOUND}, plus the largest distance of a peer's corrected model "
            "from it; at most the cap"
        )

    def release_assumptions(self, run: TrainedRun) -> list[Assumption]:
        """Add a violated assumption if recovery rounds void the guarantee."""
        if self.recovery_keeps_guarantee:
            return []
        return [
            Assumption(
                name="recovery rounds",
                value=self.protocol.recovery_rounds,
                source="proven",
                state="violated",
                note="these rounds mix several peers' models, which are not covered "
                "jointly; set recovery_rounds=0",
            )
        ]


class NoisedCorrectionVariant(_LocalModelsVariant):
    """``noise_placement="broadcast_correction"``: one noise vector, scaled by a_i."""

    sent = "noised correction"
    held = "its part of the noised correction"
    also_exposed = (
        "; the difference between two peers' final models is not noised, so an "
        "observer of both is not covered"
    )

    def measures(self, run: TrainedRun) -> bool:
        """A certificate also needs the weights that scale the noise to be public."""
        public = self.protocol.influence_weights == "uniform"
        return super().measures(run) and (public or not self.protocol.assume_stationary)

    def weights(
        self, peers: ProtocolContext, objective: Objective
    ) -> NDArray[np.float64]:
        """Reject a weight that would leave a peer without noise."""
        weights = super().weights(peers, objective)
        if weights.min() <= 0:
            peer, how = int(weights.argmin()), self.protocol.influence_weights
            raise UnsupportedRequestError(
                "influence_weights: must give every peer a positive weight for "
                f"noise_placement='broadcast_correction', got {weights[peer]:.3g} at "
                f"peer {peer} with {how!r}; use 'uniform' or 'resolvent'"
            )
        return weights

    def shift(self, run: TrainedRun, correction: Correction | None) -> float:
        """Return the sensitivity for the peer with the least noise."""
        least = 1.0 if correction is None else float(correction.weights.min())
        return super().shift(run, correction) / least

    def add_noise(self, correction: Correction, release: Release) -> Tensor:
        """Release the correction of the mean model."""
        assert correction.move is not None
        return release(correction.move)

    def send(
        self, peers: ProtocolContext, correction: Correction, noised: Tensor
    ) -> Tensor:
        """Add multiples of the noised correction to the peers' models."""
        super().send(peers, correction, noised)
        weights = torch.from_numpy(correction.weights)[:, None]
        return correction.models + weights * noised

    def noise_multiple(self, correction: Correction) -> float:
        """Return the root mean square of the weights."""
        return float(np.sqrt(np.mean(correction.weights**2)))

    def release_assumptions(self, run: TrainedRun) -> list[Assumption]:
        """Add the assumption that the weights do not depend on the data."""
        uniform = self.protocol.influence_weights == "uniform"
        return [
            Assumption(
                name="influence weights",
                value=self.protocol.influence_weights,
                source="proven" if uniform else "estimated",
                note="independent of the data"
                if uniform
                else "they depend on the data and scale the noise, so the noise "
                "differs with and without the forget set",
            ),
            *super().release_assumptions(run),
        ]


class IndependentNoiseVariant(_LocalModelsVariant):
    """``noise_placement="independent"``: every peer draws its own noise."""

    sent = "correction"
    held = "its part of the correction"
    also_exposed = "; the correction sent to every peer is not noised either"

    def add_noise(self, correction: Correction, release: Release) -> Tensor:
        """Release every peer's model separately."""
        return torch.stack([release(row) for row in correction.rows])

    def send(
        self, peers: ProtocolContext, correction: Correction, noised: Tensor
    ) -> Tensor:
        """Send the correction, to which every peer has added its own noise."""
        assert correction.move is not None
        super().send(peers, correction, correction.move)
        return noised

    def release_assumptions(self, run: TrainedRun) -> list[Assumption]:
        """Add the assumption on the joint sensitivity of the releases."""
        joint = self.protocol.scope == "joint"
        return [
            Assumption(
                name=INDEPENDENT_RELEASES,
                value=run.topology.n,
                source="proven",
                note="one per peer, with independent noise; "
                + (
                    "their joint sensitivity is at most sqrt(N) times the cap"
                    if joint
                    else "the sensitivity of each is at most the cap"
                ),
            ),
            *super().release_assumptions(run),
        ]
