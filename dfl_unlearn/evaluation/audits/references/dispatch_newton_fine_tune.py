"""Selection of the audit experiment; those for Newton correction and fine-tuning."""

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from dfl_unlearn.engine.messages.transport import multiples_after_broadcast
from dfl_unlearn.engine.rounds.global_objective import network_objective
from dfl_unlearn.engine.training.curvature_statistics import statistics_kind
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.evaluation.audits.references.certified_removal import RemovalExperiment
from dfl_unlearn.evaluation.audits.references.experiment_interface import (
    AuditExperiment,
    AuditSetting,
    ReplicatedExperiment,
    in_float64,
    reference_noise,
    run_once_for_guarantee,
)
from dfl_unlearn.evaluation.audits.references.langevin import LangevinExperiment
from dfl_unlearn.evaluation.audits.references.noisy_fine_tune import (
    NoisyFineTuneExperiment,
)
from dfl_unlearn.evaluation.audits.references.r2d import RewindExperiment
from dfl_unlearn.evaluation.audits.references.retain_set_optimum import (
    minimizer_or_fixed_point,
)
from dfl_unlearn.evaluation.audits.references.rr_du import TokenWalkExperiment
from dfl_unlearn.rng import RngTree
from dfl_unlearn.tracing.independent_trainings import continue_replicas
from dfl_unlearn.unlearning.certificates.correction_weights import correction_weights
from dfl_unlearn.unlearning.contracts import UnlearningProtocol
from dfl_unlearn.unlearning.methods.rewind.r2d import R2d
from dfl_unlearn.unlearning.protocols.at_peer.protocol import AtPeer
from dfl_unlearn.unlearning.protocols.baselines.certified_removal import (
    CertifiedRemoval,
)
from dfl_unlearn.unlearning.protocols.baselines.dp_gossip import DpGossipBaseline
from dfl_unlearn.unlearning.protocols.baselines.langevin import Langevin
from dfl_unlearn.unlearning.protocols.fine_tune import FineTune
from dfl_unlearn.unlearning.protocols.newton.newton_fisher import NewtonFisher
from dfl_unlearn.unlearning.protocols.noisy_fine_tune import NoisyFineTune
from dfl_unlearn.unlearning.protocols.one_shot.one_shot_newton import OneShotNewton
from dfl_unlearn.unlearning.protocols.rr_du.protocol import RrDu


def build_audit_experiment(
    setting: AuditSetting, protocol: UnlearningProtocol
) -> AuditExperiment:
    """Return the unlearned and reference experiments for a protocol's certificate."""
    if getattr(protocol, "noise_mode", "simulated") != "simulated":
        raise UnsupportedRequestError(
            "noise_mode: must be 'simulated' for an audit, which has to be "
            "repeatable, got 'secure'; audit the same protocol with "
            "noise_mode='simulated' and note that this does not audit the operating "
            "system's noise"
        )
    if isinstance(protocol, NewtonFisher):
        return NewtonExperiment(setting, protocol)
    if (
        isinstance(protocol, OneShotNewton)
        and statistics_kind(setting.run.model) != "ridge"
    ):
        return NewtonExperiment(setting, NewtonFisher(recovery_rounds=0), protocol)
    if isinstance(protocol, FineTune) and protocol.epsilon is not None:
        return FineTuneExperiment(setting, protocol)
    if isinstance(protocol, RrDu) and protocol.certify == "retrain":
        return TokenWalkExperiment(setting, protocol)
    if isinstance(protocol, AtPeer) and isinstance(protocol.method, R2d):
        return RewindExperiment(setting, protocol)
    if isinstance(protocol, NoisyFineTune):
        return NoisyFineTuneExperiment(setting, protocol)
    if isinstance(protocol, CertifiedRemoval):
        return RemovalExperiment(setting, protocol)
    if isinstance(protocol, Langevin | DpGossipBaseline):
        return LangevinExperiment(setting, protocol)
    raise UnsupportedRequestError(
        "protocol: must issue a certificate that the audit supports (newton-fisher, "
        "one-shot-newton with noise, fine-tune with epsilon, rr-du with "
        "certify='retrain', at-peer with method r2d, noisy-fine-tune, dp-gossip, "
        f"langevin, certified-removal), got {protocol!r}; exact results need "
        "no audit, others claim nothing"
    )


class NewtonExperiment(ReplicatedExperiment):
    """Newton correction, compared with the exact target under the same noise."""

    first = False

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
            setting.without, setting.kept, stacked=protocol.stacked
        )
        self.claim = run_once_for_guarantee(setting, instead or protocol)
        self.stacked = protocol.stacked
        self.single = protocol.scope == "release"
        own = protocol.noise_placement == "independent"
        self.sources = setting.run.topology.n if own else 1
        self.scales = torch.ones(setting.run.topology.n, dtype=torch.float64)
        # Gossip averages leave every peer with a public multiple of one model.
        self._held = torch.ones_like(self.scales)
        if protocol.noise_placement == "broadcast_model":
            held = multiples_after_broadcast(
                setting.run.topology, setting.request.requester, protocol.dissemination
            )
            self._held = torch.from_numpy(held)
        if protocol.noise_placement == "broadcast_correction":
            run = setting.run
            kept = network_objective(run.model, setting.kept, run.config.peer_weighting)
            how = protocol.influence_weights
            found = correction_weights(
                how, run, setting.request, kept, run.state.mean(), run.rng
            )
            self.scales = torch.from_numpy(found)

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
        _, n, p = starts.shape
        common = protocol.noise_placement != "independent"
        noise = reference_noise(
            (1 if common else n, p), noise_std, trees, setting.request.request_id
        )
        rows = self._held[:, None] * (starts + self.scales[:, None] * noise)
        rows = rows.to(setting.run.config.torch_dtype)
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
        rows = self._run_protocol(in_float64(self.setting), bare, params, tree)
        return rows / self._held[:, None]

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
        """Return the joint distance, or the largest per-peer one if it applies."""
        away = (rows - self.target.rows).norm(dim=1) / self.scales
        together = self.sources > 1 and not self.single
        return float(away.norm() if together else away.max())


class FineTuneExperiment(ReplicatedExperiment):
    """Fine-tuning, compared with the fixed point of training on the retain set."""

    stacked, single, first = True, False, False

    def __init__(self, setting: AuditSetting, protocol: FineTune) -> None:
        """Solve for the target and execute the protocol once."""
        self.sources = setting.run.topology.n
        self.scales = torch.ones(self.sources, dtype=torch.float64)
        self.setting, self.protocol = setting, protocol
        self.target = minimizer_or_fixed_point(
            setting.without, setting.kept, stacked=True
        )
        self.claim = run_once_for_guarantee(setting, protocol)

    def unlearned(self, params: Tensor, tree: RngTree) -> Tensor:
        """Return all peers' models after the protocol."""
        view = self.setting.view(params, tree)
        outcome = self.protocol.unlearn(view, self.setting.request, tree)
        return outcome.state.params.double()

    def noised_release(
        self, starts: Tensor, noise_std: float, trees: Sequence[RngTree]
    ) -> Tensor:
        """Return noised models."""
        shape = tuple(starts.shape[1:])
        rows = starts + reference_noise(
            shape, noise_std, trees, self.setting.request.request_id
        )
        return rows.to(self.setting.run.config.torch_dtype).double()

    def models_at_release(self, params: Tensor, tree: RngTree) -> Tensor:
        """Return all peers' models after the protocol, in float64."""
        view = in_float64(self.setting).view(params, tree)
        return self.protocol.unlearn(view, self.setting.request, tree).state.params

    def uncorrected(self, params: Tensor) -> Tensor:
        """Return the trained models."""
        return params.double()

    def shift(self, rows: Tensor) -> float:
        """Return the distance of the stacked models from the target."""
        return float((rows - self.target.rows).norm())
