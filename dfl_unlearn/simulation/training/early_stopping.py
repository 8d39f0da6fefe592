"""Early stopping at the round with the best test score.

The result is bitwise identical to a run configured with that number of rounds, and no
trace of later rounds remains. That number depends on the peers' data, including samples
that are forgotten later, so every guarantee for samples lists it as an assumption.
"""

import contextlib
import logging
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from dfl_unlearn.engine.callbacks import Callback
from dfl_unlearn.engine.config import ExecutionConfig, SimulationConfig
from dfl_unlearn.engine.rounds.evaluation_and_run_digest import Evaluated
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.simulation.training.checkpointer_interface import (
    Checkpointer,
    TakeSnapshot,
)
from dfl_unlearn.simulation.training.loop import TrainingPlan, train
from dfl_unlearn.simulation.training.resumable_state import TrainingSnapshot

_log = logging.getLogger(__name__)


class _PatienceExhaustedError(Exception):
    """The test score has not improved for ``patience`` evaluations."""


class _BestRoundTracker(Checkpointer):
    """Checkpointer that keeps the best evaluated state in memory."""

    def __init__(self, execution: ExecutionConfig, patience: int) -> None:
        super().__init__(execution)
        self._patience, self._worse = patience, 0
        self._score, self._is_best = -np.inf, False
        self.progress: TrainingSnapshot | None = None

    def on_evaluate(self, row: Evaluated) -> None:
        """Compare the score of an evaluated round with the best so far."""
        score = float(np.mean(row[2]))
        self._is_best = score > self._score
        self._worse = 0 if self._is_best else self._worse + 1
        self._score = max(score, self._score)

    def after_round(
        self, done: int, rounds: int, seconds: float, snapshot: TakeSnapshot
    ) -> None:
        """Keep the state if it is the best so far; stop if patience has run out."""
        if self._is_best:
            self.progress, self._is_best = snapshot(), False
        if self._worse >= self._patience:
            raise _PatienceExhaustedError
        super().after_round(done, rounds, seconds, snapshot)


def with_fixed_lr_schedule(config: SimulationConfig) -> SimulationConfig:
    """Return a configuration whose learning rates do not depend on ``rounds``."""
    if config.local.lr_schedule != "cosine" or config.local.cosine_rounds:
        return config
    return replace(config, local=replace(config.local, cosine_rounds=config.rounds))


def train_to_best_round(
    plan: TrainingPlan, callbacks: Sequence[Callback]
) -> tuple[TrainingPlan, TrainingSnapshot]:
    """Train until the test score has not improved for ``patience`` evaluations.

    Returns the plan with ``rounds`` set to the best round, and the snapshot of that
    round; training that starts from it has nothing left to do.
    """
    config = plan.config
    assert config.patience is not None
    if len(plan.data.test) == 0:
        raise InvalidArgumentError(
            "config.patience: must be None without a test set, got "
            f"{config.patience}; give the data a test set"
        )
    tracker = _BestRoundTracker(plan.execution, config.patience)
    plan, config = plan.with_kernel_fixed(), with_fixed_lr_schedule(config)
    with contextlib.suppress(_PatienceExhaustedError):
        train(
            replace(plan, config=config),
            callbacks,
            label="training",
            checkpointer=tracker,
        )
    best = tracker.progress
    assert best is not None
    _log.info(
        "training: keeping round %d of at most %d, which had the best test score",
        best.state.round,
        config.rounds,
    )
    return replace(plan, config=replace(config, rounds=best.state.round)), best
