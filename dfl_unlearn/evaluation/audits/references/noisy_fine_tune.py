"""Audit of noisy fine-tuning; the reference start is independent of the forget set.

As in the certificate, all vectors are relative to the centre of the clipping ball and
in its units.
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from dfl_unlearn.evaluation.audits.references.experiment_interface import (
    AuditSetting,
    audits,
    in_float64,
    reference_noise,
    run_once_for_guarantee,
)
from dfl_unlearn.evaluation.audits.references.replica_cache import trained_replicas
from dfl_unlearn.evaluation.audits.references.retain_set_optimum import retain_set_of
from dfl_unlearn.rng import RngTree
from dfl_unlearn.tracing.independent_trainings import (
    continue_replicas,
    retrain_replicas_from_scratch,
)
from dfl_unlearn.unlearning.protocols.noisy_fine_tune import ClippingBall, NoisyFineTune


@audits.register("noisy-fine-tune")
class NoisyFineTuneExperiment:
    """Noised clipped models, compared with the centre or clipped retrained models."""

    stacked, single = True, False

    def __init__(self, setting: AuditSetting, protocol: NoisyFineTune) -> None:
        """Compute the reference's starting point and execute the protocol once."""
        run = setting.run
        self.setting, self.protocol = setting, protocol
        self.claim = run_once_for_guarantee(setting, protocol)
        self.sources = run.data.n if protocol.noise_placement == "every_peer" else 1
        self.scales = torch.ones(run.data.n, dtype=torch.float64)
        self._ball = ClippingBall.of(protocol, run)
        self._unseen = retain_set_of(setting.without, setting.request)
        rows = torch.zeros_like(run.state.params, dtype=torch.float64)
        if protocol.reference == "retrained":
            again = retrain_replicas_from_scratch(
                setting.without, [run.rng], data=self._unseen
            )
            rows = self.uncorrected(self._to_ball_units(again.params))[0]
            rows = rows * (self._ball.radius / rows.norm(dim=1)).clamp_max(1)[:, None]
        self.target = rows

    def trained(self, trees: Sequence[RngTree]) -> Tensor:
        """Return the trained models of replicas, shape ``(R, N, P)``."""
        return self._to_ball_units(trained_replicas(self.setting.run, trees))

    def before(self) -> Tensor:
        """Return the audited run's models, ``(N, P)``."""
        return self._to_ball_units(self.setting.run.state.params)

    def unlearned(self, params: Tensor, tree: RngTree) -> Tensor:
        """Return all peers' models at the release, and after the rounds."""
        both = 0, self.protocol.rounds
        return torch.cat(
            [self._run_protocol(self.setting, k, params, tree) for k in both]
        )

    def noised_release(
        self, starts: Tensor, noise_std: float, trees: Sequence[RngTree]
    ) -> Tensor:
        """Return noised models, and the models after fine-tuning."""
        run, rounds = self.setting.without, self.protocol.rounds
        rounds = run.config.rounds if rounds is None else rounds
        shape, name = (self.sources, starts.shape[2]), self.setting.request.request_id
        noised = starts + reference_noise(shape, noise_std, trees, name)
        rows = self._from_ball_units(noised).to(run.config.torch_dtype)
        restarted = replace(run, config=replace(run.config, rounds=max(rounds, 1)))
        after = continue_replicas(restarted, self._unseen, rows, rounds, trees, begin=0)
        return self._to_ball_units(torch.cat([rows, after.params], dim=1))

    def models_at_release(self, params: Tensor, tree: RngTree) -> Tensor:
        """Return all peers' models at the release, in float64."""
        return self._run_protocol(in_float64(self.setting), 0, params, tree)

    def uncorrected(self, params: Tensor) -> Tensor:
        """Return the models that are released, without the clipping."""
        if self.sources > 1:
            return params
        source = int(np.flatnonzero(self._unseen.retained)[0])
        return params[:, source, None].expand_as(params)

    def shift(self, rows: Tensor) -> float:
        """Return the joint distance of all models with independent noise."""
        return float((rows - self.target)[: self.sources].norm())

    def _run_protocol(
        self, setting: AuditSetting, rounds: int | None, params: Tensor, tree: RngTree
    ) -> Tensor:
        view = setting.view(self._from_ball_units(params), tree)
        protocol = replace(self.protocol, rounds=rounds)
        return self._to_ball_units(
            protocol.unlearn(view, setting.request, tree).state.params
        )

    def _to_ball_units(self, weights: Tensor) -> Tensor:
        return (weights.double() - self._ball.centre) / self._ball.unit

    def _from_ball_units(self, measured: Tensor) -> Tensor:
        return self._ball.centre + self._ball.unit * measured
