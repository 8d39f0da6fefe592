"""Audit of certified removal; the reference minimizes a perturbed objective exactly.

For a strongly convex objective, a model and its gradient on the retain set determine
each other, and the noise is Gaussian in the gradient. The distinguisher therefore
observes the target minus that gradient in place of each model, in float64. The
reference's gradient is its noise, so nothing has to be solved.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from dfl_unlearn.engine.rounds.global_objective import network_objective
from dfl_unlearn.evaluation.audits.references.experiment_interface import (
    AuditSetting,
    ReplicatedExperiment,
    audits,
    in_float64,
    reference_noise,
    run_once_for_guarantee,
)
from dfl_unlearn.evaluation.audits.references.retain_set_optimum import (
    minimizer_or_fixed_point,
)
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.protocols.baselines.certified_removal import (
    CertifiedRemoval,
)


@audits.register("certified-removal")
class RemovalExperiment(ReplicatedExperiment):
    """Newton steps on a perturbed objective, compared with its exact minimizer."""

    stacked, single, sources = False, False, 1

    def __init__(self, setting: AuditSetting, protocol: CertifiedRemoval) -> None:
        """Solve for the target and execute the protocol once."""
        run = setting.run
        self.setting, self.protocol = setting, protocol
        self.claim = run_once_for_guarantee(setting, protocol)
        self.target = minimizer_or_fixed_point(
            setting.without, setting.kept, stacked=False
        )
        self.scales = torch.ones(run.data.n, dtype=torch.float64)
        self._kept = network_objective(
            run.model, setting.kept, run.config.peer_weighting
        )

    def before(self) -> Tensor:
        """Return the observation of the exact target on all data."""
        return self._target_minus_gradient(super().before())

    def unlearned(self, params: Tensor, tree: RngTree) -> Tensor:
        """Return the observation of all peers' models after the protocol."""
        view = in_float64(self.setting).view(params, tree)
        outcome = self.protocol.unlearn(view, self.setting.request, tree)
        return self._target_minus_gradient(outcome.state.params)

    models_at_release = unlearned

    def noised_release(
        self, starts: Tensor, noise_std: float, trees: Sequence[RngTree]
    ) -> Tensor:
        """Return ``starts`` plus one noise vector shared by all peers."""
        shape, request = (1, starts.shape[2]), self.setting.request
        return starts + reference_noise(shape, noise_std, trees, request.request_id)

    def uncorrected(self, params: Tensor) -> Tensor:
        """Return the observation of the trained mean models."""
        return self._target_minus_gradient(params.double().mean(1))[:, None].expand_as(
            params
        )

    def shift(self, rows: Tensor) -> float:
        """Return the largest gradient norm."""
        return float((rows - self.target).norm(dim=1).max())

    def _target_minus_gradient(self, rows: Tensor) -> Tensor:
        return self.target[0] - torch.stack([self._kept.gradient(x) for x in rows])
