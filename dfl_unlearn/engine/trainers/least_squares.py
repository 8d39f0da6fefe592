"""Closed-form training of ``ridge-head``: one sum over all peers, then one solve."""

import logging
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from dfl_unlearn._base import validate
from dfl_unlearn.engine.config import trainers
from dfl_unlearn.engine.trainers.d_sgd import DSgd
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

    Training is one round: the peers add up X'X and X'Y along a spanning tree, and each
    solves for the same weights. All samples count equally. Rounds that a protocol adds
    after a request, such as those of ``fine-tune``, are D-SGD.

    Attributes:
        per_class: Keep X'X of every class apart. Training then sends about as many
            times the bytes as there are classes, and any peer can later forget a class
            without hearing from the other owners.
    """

    per_class: bool = False

    def __post_init__(self) -> None:
        """Check the fields."""
        super().__post_init__()
        validate.of_type(bool, per_class=self.per_class)

    def check(self, config: "SimulationConfig") -> None:
        """Refuse what one sum over all peers cannot honour."""
        for applies, got in (
            (config.faults, "faults"),
            (config.schedule is not None, "a schedule"),
            (config.local_layers, "local_layers"),
            (config.patience is not None, "patience"),
            (not config.local.known, "local steps of other code"),
        ):
            if applies:
                raise InvalidArgumentError(
                    "config: must allow one reliable sum over all peers, which trains "
                    f"ridge-head, got {got}; leave that out, or use the model head"
                )


def for_model(config: "SimulationConfig", model: FlatModel) -> "SimulationConfig":
    """Return the settings that a model is trained with: closed form for ridge-head."""
    trainer = config.trainer
    if not isinstance(model, RidgeHead):
        if isinstance(trainer, LeastSquares):
            raise InvalidArgumentError(
                f"trainer: must train by gradients for {model!r}, got least-squares; "
                "use d-sgd, or the model ridge-head"
            )
        return config
    if getattr(trainer, "per_class", False) and model.loss_name == "squared-error":
        raise InvalidArgumentError(
            "per_class: must be False for a regression, got True; leave it out"
        )
    return closed_form(config)


def closed_form(config: "SimulationConfig") -> "SimulationConfig":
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
