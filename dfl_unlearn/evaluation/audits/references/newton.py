"""Audit of Newton corrections; the reference is the exact target plus noise."""

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from dfl_unlearn.evaluation.audits.references.experiment_interface import (
    AuditSetting,
    ReplicatedExperiment,
    audits,
    in_float64,
    reference_noise,
    run_once_for_guarantee,
    unsupported_protocol_error,
)
from dfl_unlearn.evaluation.audits.references.retain_set_optimum import (
    minimizer_or_fixed_point,
)
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.training.curvature_statistics import statistics_kind
from dfl_unlearn.tracing.independent_trainings import continue_replicas
from dfl_unlearn.unlearning.protocols.newton.newton_fisher import NewtonFisher
from dfl_unlearn.unlearning.protocols.one_shot.one_shot_newton import OneShotNewton


@audits.register("newton-fisher")
class NewtonExperiment(ReplicatedExperiment):
    """Newton correction, compared with the exact target under the same noise."""

    stacked, sources = False, 1

    def __init__(
        self,
        setting: AuditSetting,
        protocol: NewtonFisher,
        instead: OneShotNewton | None = None,
    ) -> None:
        """Solve for the target and execute the protocol once.

        ``instead`` is audited in place of ``protocol`` and releases in the same way.
        """
        self.setting, self.protocol, self._instead = setting, protocol, instead
        self.target = minimizer_or_fixed_point(
            setting.without, setting.kept, stacked=False
        )
        self.claim = run_once_for_guarantee(setting, instead or protocol)
        self.single = protocol.scope == "release"
        self.scales = torch.ones(setting.run.topology.n, dtype=torch.float64)

    def unlearned(self, params: Tensor, tree: RngTree) -> Tensor:
        """Return all peers' models at the release, and after the recovery rounds."""
        final = self._run_protocol(self.setting, self.protocol, params, tree)
        if self.protocol.recovery_rounds == 0:
            return final
        # The guarantee also covers the input of recovery, which batch noise would hide.
        bare = replace(self.protocol, recovery_rounds=0)
        return torch.cat([self._run_protocol(self.setting, bare, params, tree), final])

    def noised_release(
        self, starts: Tensor, noise_std: float, trees: Sequence[RngTree]
    ) -> Tensor:
        """Return noised models, and the models after the recovery rounds."""
        setting, protocol = self.setting, self.protocol
        noise = reference_noise(
            (1, starts.shape[2]), noise_std, trees, setting.request.request_id
        )
        rows = (starts + noise).to(setting.run.config.torch_dtype)
        if protocol.recovery_rounds == 0:
            return rows.double()
        after = continue_replicas(
            setting.without,
            setting.kept,
            rows,
            protocol.recovery_rounds,
            trees,
            begin=setting.run.config.rounds,
        )
        return torch.cat([rows, after.params], dim=1).double()

    def models_at_release(self, params: Tensor, tree: RngTree) -> Tensor:
        """Return all peers' models before the recovery rounds."""
        bare = replace(self.protocol, recovery_rounds=0)
        return self._run_protocol(in_float64(self.setting), bare, params, tree)

    def _run_protocol(
        self,
        setting: AuditSetting,
        protocol: NewtonFisher,
        params: Tensor,
        tree: RngTree,
    ) -> Tensor:
        view = setting.view(params, tree)
        outcome = (self._instead or protocol).unlearn(view, setting.request, tree)
        return outcome.state.params.double()

    def uncorrected(self, params: Tensor) -> Tensor:
        """Return the mean model, or the local models if peers keep theirs."""
        own = self.protocol.noise_placement != "broadcast_model"
        rows = params.double()
        return rows if own else rows.mean(1, keepdim=True).expand_as(rows)

    def shift(self, rows: Tensor) -> float:
        """Return the largest distance of a peer's model from the target."""
        return float((rows - self.target).norm(dim=1).max())


@audits.register("one-shot-newton")
def one_shot_experiment(
    setting: AuditSetting, protocol: OneShotNewton
) -> NewtonExperiment:
    """One Newton step, compared with the exact minimizer under the same noise."""
    if statistics_kind(setting.run.model) == "ridge":
        raise unsupported_protocol_error(protocol, "on this model it is exact")
    return NewtonExperiment(setting, NewtonFisher(recovery_rounds=0), protocol)
