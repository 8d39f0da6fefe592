"""Audit of protocols that release models near a target, plus Gaussian noise."""

from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.errors import InvalidArgumentError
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
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.contracts import UnlearningProtocol
from dfl_unlearn.unlearning.protocols.fine_tune import FineTune


class OutputPerturbation(ReplicatedExperiment):
    """Audit experiment whose reference is a fixed target plus the certified noise.

    The distinguisher sees all peers' final models. The protocol must draw its noise
    from its ``rng`` and must not change the models after adding it.

    For another kind of reference, an entry of ``audits`` returns an ``AuditExperiment``
    of ``dfl_unlearn.evaluation.audits.references.experiment_interface``. The command
    ``dfl-unlearn audit`` uses the same registry, whose entry-point group is
    ``dfl_unlearn.audits``.

    Args:
        setting: The run and request under audit, as passed to an entry of ``audits``.
        protocol: The protocol that issues the certificate.
        target: Function ``(run, data)`` that returns the reference before noise, of
            shape ``(P,)`` or ``(N, P)``. It is called with the retain set, and with all
            data to aim the distinguisher. None is the exact minimizer of the global
            objective, for a strongly convex model.
        shared_noise: True if all peers get one noise vector, and the sensitivity bounds
            each peer's distance to the target. False if each peer gets its own, and the
            sensitivity bounds the distance of all models jointly.

    Raises:
        InvalidArgumentError: If ``target`` returns another shape.
        UnsupportedRequestError: If the protocol issues no certificate, or the default
            target is unknown for the model.

    Example:
        >>> from dfl_unlearn import OutputPerturbation
        >>> def my_audit(setting, protocol):  # decorate with @audits.register(name)
        ...     return OutputPerturbation(setting, protocol, shared_noise=False)
    """

    single = False

    def __init__(
        self,
        setting: AuditSetting,
        protocol: UnlearningProtocol,
        *,
        target: Callable[[TrainedRun, PeerData], Tensor] | None = None,
        shared_noise: bool = True,
    ) -> None:
        """Execute the protocol once and compute the target."""
        validate.of_type(bool, shared_noise=shared_noise)
        peers = setting.run.topology.n
        self.setting, self.protocol = setting, protocol
        self.stacked = not shared_noise
        self.sources = 1 if shared_noise else peers
        self.scales = torch.ones(peers, dtype=torch.float64)
        self.claim = run_once_for_guarantee(setting, protocol)
        self._solve = target or partial(minimizer_or_fixed_point, stacked=False)
        rows = self._target_on(setting.without, setting.kept)
        self.target = rows

    def before(self) -> Tensor:
        """Return the target on all data, ``(N, P)`` float64."""
        return self._target_on(self.setting.run, self.setting.run.data)

    def unlearned(self, params: Tensor, tree: RngTree) -> Tensor:
        """Return all peers' models after the protocol."""
        return self._run_protocol(self.setting, params, tree)

    def noised_release(
        self, starts: Tensor, noise_std: float, trees: Sequence[RngTree]
    ) -> Tensor:
        """Return noised models."""
        shape, request = (self.sources, starts.shape[2]), self.setting.request
        rows = starts + reference_noise(shape, noise_std, trees, request.request_id)
        return rows.to(self.setting.run.config.torch_dtype).double()

    def models_at_release(self, params: Tensor, tree: RngTree) -> Tensor:
        """Return all peers' models after the protocol, in float64."""
        return self._run_protocol(in_float64(self.setting), params, tree)

    def uncorrected(self, params: Tensor) -> Tensor:
        """Return the trained models; their mean if the peers share the noise."""
        rows = params.double()
        return rows if self.stacked else rows.mean(1, keepdim=True).expand_as(rows)

    def shift(self, rows: Tensor) -> float:
        """Return the distance from the target that the sensitivity bounds."""
        distances = (rows - self.target).norm(dim=1)
        return float(distances.norm() if self.stacked else distances.max())

    def _target_on(self, run: TrainedRun, data: PeerData) -> Tensor:
        rows = self._solve(run, data)
        validate.of_type(Tensor, target=rows)
        shape = tuple(run.state.params.shape)
        if tuple(rows.shape) not in (shape, shape[1:]):
            raise InvalidArgumentError(
                f"target: must return the shape {shape[1:]} or {shape}, got "
                f"{tuple(rows.shape)}; return one model, or one per peer"
            )
        return rows.detach().double().expand(shape).clone()

    def _run_protocol(
        self, setting: AuditSetting, params: Tensor, tree: RngTree
    ) -> Tensor:
        view = setting.view(params, tree)
        return self.protocol.unlearn(view, setting.request, tree).state.params.double()


@audits.register("fine-tune")
def fine_tune_experiment(
    setting: AuditSetting, protocol: FineTune
) -> OutputPerturbation:
    """Fine-tuning, compared with the fixed point of training on the retain set."""
    if protocol.epsilon is None:
        raise unsupported_protocol_error(protocol, "set its epsilon")
    fixed_point = partial(minimizer_or_fixed_point, stacked=True)
    return OutputPerturbation(setting, protocol, target=fixed_point, shared_noise=False)
