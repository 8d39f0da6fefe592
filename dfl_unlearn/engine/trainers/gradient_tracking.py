r"""Gradient tracking: every peer follows the global gradient instead of its own.

With parameters X, trackers Q and learning rate :math:`\eta`, starting at :math:`Q^0 =
\nabla(X^0)`,

.. math:: X^+ = W (X - \eta Q), \qquad Q^+ = W Q + \nabla(X^+) - \nabla(X),

where :math:`\nabla` is every peer's gradient on its batch of the round. The trackers'
mean always equals the mean gradient, so with full batches and a constant learning rate
the peers reach the exact minimizer, which D-SGD does not on non-IID data. Two vectors
are sent over every edge per round.

References:
    Nedic, Olshevsky and Shi (2017), Achieving geometric convergence for distributed
    optimization over time-varying graphs (DIGing, adapt-then-combine form).
    Qu and Li (2018), Harnessing smoothness to accelerate distributed optimization.
"""

from dataclasses import dataclass
from typing import ClassVar, Literal

from dfl_unlearn.engine.config import SimulationConfig, trainers
from dfl_unlearn.engine.trainers.interface import ChunkWork, Report, Rows
from dfl_unlearn.errors import InvalidArgumentError


@trainers.register("gradient-tracking")
@dataclass(frozen=True, kw_only=True)
class GradientTracking:
    """Gradient tracking: one step per round along an estimate of the mean gradient.

    A round reports the loss at the parameters that it produces.

    The trainer's state keeps a Byzantine peer's forged values forever, unless the peer
    is unlearned with ``departure="leave"``, which resets it.

    Example:
        >>> from dfl_unlearn import GradientTracking, LocalSteps, SimulationConfig
        >>> full_batch = LocalSteps(batch_size=None)
        >>> config = SimulationConfig(trainer=GradientTracking(), local=full_batch)
    """

    form: ClassVar[Literal["gradient_tracking"]] = "gradient_tracking"
    slots: ClassVar[tuple[str, ...]] = ("tracker", "gradient")
    mixed: ClassVar[tuple[str, ...]] = ("params", "tracker")

    def check(self, config: SimulationConfig) -> None:
        """Reject multiple local steps, momentum and optimizers other than SGD.

        Args:
            config: The other settings.

        Raises:
            InvalidArgumentError: If one of them is configured.
        """
        local = config.local
        if local.epochs is not None or local.steps != 1:
            raise InvalidArgumentError(
                "local.steps: must be 1 for gradient-tracking, got "
                f"{f'epochs={local.epochs}' if local.epochs else local.steps}; use "
                "d-sgd for several local steps"
            )
        if local.optimizer != "sgd":
            raise InvalidArgumentError(
                f"local.optimizer: must be 'sgd' for gradient-tracking, got "
                f"{local.optimizer!r}; use d-sgd"
            )
        if local.momentum > 0:
            raise InvalidArgumentError(
                f"local.momentum: must be 0 for gradient-tracking, got "
                f"{local.momentum:g}; use d-sgd"
            )

    def start(self, rows: Rows, work: ChunkWork, t: int) -> None:
        """Initialize the tracker and the stored gradient to the initial gradient."""
        gradient, _ = work.gradient(t, rows["params"])
        rows["gradient"].copy_(gradient)
        rows["tracker"].copy_(gradient)

    def before(self, rows: Rows, work: ChunkWork, t: int) -> Report | None:
        """Step along the tracker."""
        rows["params"].sub_(rows["tracker"], alpha=work.rate(t))
        return None

    def after(self, old: Rows, new: Rows, work: ChunkWork, t: int) -> Report | None:
        """Correct the mixed tracker by the change in the peer's local gradient."""
        gradient, report = work.gradient(t + 1, new["params"])
        new["tracker"].add_(gradient).sub_(new["gradient"])
        new["gradient"].copy_(gradient)
        return report
