"""Closed-form training of ``ridge-head``: one all-reduce, then one linear solve."""

import logging
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from dfl_unlearn._core import validate
from dfl_unlearn.engine.config import trainers
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.engine.trainers.support import TrainerSupport
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.ridge import RidgeHead

if TYPE_CHECKING:
    from dfl_unlearn.engine.config import SimulationConfig

_log = logging.getLogger(__name__)


@trainers.register("least-squares")
@dataclass(frozen=True, kw_only=True)
class LeastSquares(DSgd):
    """Trains ``ridge-head`` in closed form; ``simulate`` chooses it for that model.

    Training takes one round: the peers sum X'X and X'Y along a spanning tree, and each
    solves for the same weights. All samples have equal weight. Rounds that a protocol
    adds after a forget request, such as those of ``fine-tune``, use D-SGD.

    Attributes:
        per_class: Whether to store X'X separately for every class. This multiplies the
            communication cost of training by about the number of classes, and lets any
            peer later forget a class without messages from the other owners.

    Example:
        >>> from dfl_unlearn import LeastSquares, PeerData, SimulationConfig, simulate
        >>> data = PeerData.load("digits", peers=4)
        >>> config = SimulationConfig(trainer=LeastSquares(per_class=True))
        >>> simulate("ring", data, "ridge-head", config).state.round
        1
    """

    per_class: bool = False

    def __post_init__(self) -> None:
        """Validate the settings."""
        super().__post_init__()
        validate.of_type(bool, per_class=self.per_class)

    def check(self, config: "SimulationConfig") -> None:
        """Reject settings that a single all-reduce cannot support."""
        for applies, got in (
            (config.faults, "faults"),
            (config.schedule is not None, "a schedule"),
            (config.local_layers, "local_layers"),
            (config.patience is not None, "patience"),
            (not config.local.known, "local steps in external code"),
            (config.local.augmented, config.local.augmented),
        ):
            if applies:
                raise InvalidArgumentError(
                    "config: must allow one reliable all-reduce, which trains "
                    f"ridge-head, got {got}; leave that out, or use the model head"
                )


def closed_form_if_ridge_head(
    config: "SimulationConfig", model: FlatModel
) -> "SimulationConfig":
    """Return the configuration for training a model: closed form for ridge-head."""
    trainer = config.trainer
    if not isinstance(model, RidgeHead):
        if isinstance(trainer, LeastSquares):
            raise InvalidArgumentError(
                f"trainer: must train by gradients for {model!r}, got least-squares; "
                "use d-sgd, or the model ridge-head"
            )
        return config
    if TrainerSupport(trainer).per_class and model.loss_name == "squared-error":
        raise InvalidArgumentError(
            "per_class: must be False for a regression, got True; leave it out"
        )
    return with_least_squares_trainer(config)


def with_least_squares_trainer(config: "SimulationConfig") -> "SimulationConfig":
    """Return settings with ``LeastSquares`` in place of the default trainer."""
    trainer = LeastSquares() if config.trainer == DSgd() else config.trainer
    if not isinstance(trainer, LeastSquares):
        raise InvalidArgumentError(
            "trainer: must be least-squares for ridge-head, got "
            f"{trainers.find(trainer) or type(trainer).__name__}; leave it out, or use "
            "the model head"
        )
    if config.rounds not in (1, type(config).rounds):
        _log.warning(
            "rounds: ridge-head is trained in closed form, in 1 round instead of %d",
            config.rounds,
        )
    return replace(
        config,
        rounds=1,
        trainer=trainer,
        peer_weighting="size",
        record=replace(config.record, parts=config.record.parts | {"curvature"}),
    )
