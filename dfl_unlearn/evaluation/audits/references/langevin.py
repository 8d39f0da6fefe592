"""Audit of Langevin unlearning; the reference trains privately on the retain set.

Noise is added in every round, so the target is the end of that training without noise.
All replicas share their initial parameters, since the guarantee holds for each
initialization. Noise is measured on the peers' mean after one round, which mixing does
not change.

``dp-gossip`` without further rounds also covers all messages, but its audit sees only
the final models, which are a function of them.
"""

import math
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from dfl_unlearn.accounting.bounds.langevin import accumulated_noise_std
from dfl_unlearn.engine.trainers.dp_gossip import DpGossip
from dfl_unlearn.errors import SensitivityUnprovenError, UnsupportedRequestError
from dfl_unlearn.evaluation.audits.references.experiment_interface import (
    AuditSetting,
    ZeroNoiseTree,
    audits,
    in_float64,
)
from dfl_unlearn.evaluation.audits.references.retain_set_optimum import retain_set_of
from dfl_unlearn.evaluation.audits.result import AuditClaim
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.simulation.training.privacy_spending import (
    spend_training_privacy_budget,
)
from dfl_unlearn.tracing.independent_trainings import retrain_replicas_from_scratch
from dfl_unlearn.unlearning.attempt_identity import identify_attempt
from dfl_unlearn.unlearning.contracts import Outcome
from dfl_unlearn.unlearning.protocols.baselines.dp_gossip import DpGossipBaseline
from dfl_unlearn.unlearning.protocols.baselines.langevin import Langevin, LangevinBound


@audits.register("dp-gossip")
@audits.register("langevin")
class LangevinExperiment:
    """Private training with unlearning, compared with training on the retain set."""

    stacked, single, sources = True, False, 1

    def __init__(
        self, setting: AuditSetting, protocol: DpGossipBaseline | Langevin
    ) -> None:
        """Train with and without the forget set, noise-free; run the protocol once."""
        run = setting.run
        if isinstance(protocol, Langevin):
            trained = _replica_with_ledger(setting, run.state.params, run.rng)
            rounds = protocol.rounds_for(trained, setting.request)
        else:
            rounds = protocol.rounds
        self.setting, self.protocol, self._rounds = setting, protocol, rounds
        certificate = self._run_protocol(
            setting, rounds, run.state.params, run.rng
        ).certificate
        assert certificate is not None
        self.claim = AuditClaim.of(certificate)
        try:
            bound = LangevinBound.of(run, setting.request, rounds)
        except SensitivityUnprovenError as error:
            reason = str(error).partition(", got ")[2].rpartition(", or use")[0]
            raise UnsupportedRequestError(
                "run: must be proven to contract for an audit of dp-gossip, "
                f"got {reason}"
            ) from None
        if certificate.covers_before:  # it states the noise on a sum of gradients
            step = run.config.local.learning_rate / int(run.data.sizes.max())
            std = step * certificate.noise_std
            # With full batches its curve is that of one Gaussian: alpha mu^2 / 2.
            curve = zip(certificate.rdp_orders, certificate.rdp, strict=True)
            mu = max(math.sqrt(2 * value / order) for order, value in curve)
            self.claim = replace(
                self.claim, noise_std=std, sensitivity=bound.shift, mu=mu
            )
        self._noise_std = bound.noise_std
        # The distance allowed by contraction counts as the certified shift.
        gathered = accumulated_noise_std(bound.contraction, run.config.rounds + rounds)
        self._unit = gathered * bound.contracted / bound.shift
        sizes = run.data.sizes[run.data.sizes > 0]
        on_mean = float(np.linalg.norm(sizes.max() / sizes)) / run.data.n
        self.scales = torch.full((run.data.n,), on_mean, dtype=torch.float64)
        self._model = run.model.starting_from(run.model.init(run.rng))
        exact, still = in_float64(setting), ZeroNoiseTree(0)
        seen = replace(exact.run, model=self._model)
        self._seen = retrain_replicas_from_scratch(seen, [still]).params[0]
        self._still = self._run_protocol(exact, rounds, self._seen, still).state.params
        self.target = self._train_on_retain_set(exact, 1.0, [still])[0]

    def trained(self, trees: Sequence[RngTree]) -> Tensor:
        """Return the trained models of replicas, shape ``(R, N, P)``."""
        run = replace(self.setting.run, model=self._model)
        return retrain_replicas_from_scratch(run, trees).params

    def before(self) -> Tensor:
        """Return the end of noise-free training on all data, ``(N, P)``."""
        return self._seen

    def unlearned(self, params: Tensor, tree: RngTree) -> Tensor:
        """Return all peers' models after the further rounds."""
        outcome = self._run_protocol(self.setting, self._rounds, params, tree)
        return outcome.state.params.double()

    def noised_release(
        self, starts: Tensor, noise_std: float, trees: Sequence[RngTree]
    ) -> Tensor:
        """Return the reference models, offset by ``starts`` minus the target."""
        if noise_std == 0:
            return starts
        never = self._train_on_retain_set(
            self.setting, noise_std / self._noise_std, trees
        )
        return never + (starts - self.target)

    def models_at_release(self, params: Tensor, tree: RngTree) -> Tensor:
        """Return the noise-free result, or the models plus one round's noise."""
        if isinstance(tree, ZeroNoiseTree):
            return self._still
        noised, still = (
            self._run_protocol(in_float64(self.setting), 1, params, draws).state.mean()
            for draws in (tree, ZeroNoiseTree(0))
        )
        return params + (noised - still)

    def uncorrected(self, params: Tensor) -> Tensor:
        """Return the end of noise-free training, before the unlearning rounds."""
        return self._seen.expand_as(params)

    def shift(self, rows: Tensor) -> float:
        """Return the stacked distance, rescaled to the noise of one round."""
        return float((rows - self.target).norm()) / self._unit

    def _run_protocol(
        self, setting: AuditSetting, rounds: int, params: Tensor, tree: RngTree
    ) -> Outcome:
        view, protocol = _replica_with_ledger(setting, params, tree), self.protocol
        if rounds != self._rounds:
            protocol = DpGossipBaseline(delta=protocol.delta, rounds=rounds)
        if not isinstance(tree, ZeroNoiseTree):
            view.ledger.attempt = identify_attempt(view, setting.request, protocol)
        return protocol.unlearn(view, setting.request, tree)

    def _train_on_retain_set(
        self, setting: AuditSetting, noise: float, trees: Sequence[RngTree]
    ) -> Tensor:
        """Train all rounds on the retain set, with the noise scaled by ``noise``."""
        run, trainer = setting.without, setting.run.config.trainer
        assert isinstance(trainer, DpGossip)
        config = replace(
            run.config,
            rounds=run.config.rounds + self._rounds,
            trainer=replace(trainer, noise_multiplier=noise * trainer.noise_multiplier),
        )
        longer = replace(run, config=config, model=self._model)
        unseen = retain_set_of(run, setting.request)
        return retrain_replicas_from_scratch(longer, trees, data=unseen).params.double()


def _replica_with_ledger(
    setting: AuditSetting, params: Tensor, tree: RngTree
) -> TrainedRun:
    """Return a replica whose ledger records its private training."""
    view = setting.view(params, tree)
    spend_training_privacy_budget(view.ledger, view.config.private, view.config.rounds)
    return view
