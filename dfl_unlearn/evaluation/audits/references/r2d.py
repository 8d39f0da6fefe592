"""Audit of rewinding; the reference retrains from the same initialization, plus noise.

Covers a single peer's model, or all models of a network that rewinds together. The
certificate compares two full-batch trainings from the same initial parameters, so only
the noise is random, and the distinguisher may know the initialization, steps and data.
The simulator therefore runs each training once from scratch. The first uses all data,
and its checkpoints replace those of the audited run. The second, the reference, uses a
store in which the forget set is overwritten. Only the releases are repeated.
"""

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.evaluation.audits.references.experiment_interface import (
    AuditSetting,
    audits,
    in_float64,
    run_once_for_guarantee,
    unsupported_protocol_error,
)
from dfl_unlearn.evaluation.audits.references.output_perturbation import (
    OutputPerturbation,
)
from dfl_unlearn.evaluation.audits.references.retain_set_optimum import retain_set_of
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.simulator import simulate
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.methods.rewind.r2d import R2d
from dfl_unlearn.unlearning.protocols.at_peer.protocol import AtPeer


@audits.register("at-peer")
class RewindExperiment(OutputPerturbation):
    """Rewound models, compared with retrained models under the same noise."""

    stacked = True

    def __init__(self, setting: AuditSetting, protocol: AtPeer) -> None:
        """Train with and without the forget set, and execute the protocol once."""
        _check_auditable(setting, protocol)
        self.setting, self.protocol = setting, protocol
        self.sources = setting.run.topology.n
        self.scales = torch.ones(self.sources, dtype=torch.float64)
        self.claim = run_once_for_guarantee(setting, protocol)
        if not self.claim.noise_std:
            raise UnsupportedRequestError(
                "protocol: must add noise to be audited, got noise of size "
                f"{self.claim.noise_std or 0:g}; retraining (rewind=1) needs no audit, "
                "and rewinding without noise claims nothing"
            )
        # Train in the audited run's dtype, and in float64 for targets and measurements.
        self._exact = in_float64(setting)
        runs = {one.run.config.dtype: one.run for one in (setting, self._exact)}
        self._seen = {
            dtype: _retrain_on_current_data(run) for dtype, run in runs.items()
        }
        without = self._exact.without
        unseen = retain_set_of(without, setting.request)
        self._never = _retrain_on_current_data(replace(without, data=unseen))
        self.target = self._never.state.params

    def trained(self, trees: Sequence[RngTree]) -> Tensor:
        """Return the same trained models for each replica: training is not random."""
        params = self._seen[self.setting.run.config.dtype].state.params
        return params.expand(len(trees), *params.shape)

    def before(self) -> Tensor:
        """Return the end of training on all data, ``(N, P)`` float64."""
        return self._seen["float64"].state.params

    def _run_protocol(
        self, setting: AuditSetting, params: Tensor, tree: RngTree
    ) -> Tensor:
        """Return all models after the protocol.

        A state at the target is given the checkpoints of retraining. The repeated steps
        then also end at the target, and only the noise remains.
        """
        view = setting.view(params, tree)
        past = self._seen[setting.run.config.dtype]
        if torch.equal(params.double(), self.target):
            past = self._never
        view = replace(view, record=past.record)
        outcome = self.protocol.unlearn(view, setting.request, tree)
        return outcome.state.params.double()


def _check_auditable(setting: AuditSetting, protocol: AtPeer) -> None:
    if not isinstance(protocol.method, R2d):
        raise unsupported_protocol_error(protocol, "use the method r2d")
    run, together = setting.run, protocol.reentry == "rewind_network"
    alone = run.topology.n == 1 and protocol.reentry == "requester"
    if not together and (not alone or protocol.gossip_rounds):
        needed = "be of one peer without further rounds, or of reentry='rewind_network'"
        got = f"{run.topology.n} peers, reentry={protocol.reentry!r} and gossip_rounds="
        got += f"{protocol.gossip_rounds}"
        remedy = "otherwise the certificate is heuristic"
    elif run.config.local.batch_size is not None:
        needed = "train on full batches"
        got = f"batch_size={run.config.local.batch_size}"
        remedy = "the certificate assumes full batches; set batch_size to None"
    elif not run.data.keep.all():
        needed = "be of a run from which no samples were removed before"
        got = f"{int((~run.data.keep).sum())} samples removed"
        remedy = "audit one request for all of them"
    elif run.record is None:
        needed, got = "be of a run with a record", "none"
        remedy = "train it with record=RecordPlan.for_protocols(method)"
    else:
        return
    raise UnsupportedRequestError(f"audit: must {needed}, got {got}; {remedy}")


def _retrain_on_current_data(run: TrainedRun) -> TrainedRun:
    """Repeat the training on the run's current data."""
    config = replace(run.config, evaluate_every=0)
    return replace(simulate(run.topology, run.data, run.model, config), rng=run.rng)
