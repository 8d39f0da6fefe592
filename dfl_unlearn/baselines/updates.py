"""What every peer added to its model in every round: the history that a server keeps.

Training stores none of it. The rounds are run again with their local half and their
averaging apart, and have to end in the run's own state. That work is the simulator's:
a baseline's cost counts the bytes that would have been stored, and no gradients for it.
"""

from collections.abc import Iterator
from dataclasses import replace

import numpy as np
import scipy.sparse as sp
import torch
from torch import Tensor

from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.rounds.gossip import as_csr, mix
from dfl_unlearn.engine.rounds.local import LocalData, LocalWork, peer_scale
from dfl_unlearn.engine.rounds.shard import Shard, link
from dfl_unlearn.engine.run import TrainedRun, config_of_more_steps
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.engine.tracing.replay import Replay
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.engine.trainers.theory import Gap, gaps, uncovered
from dfl_unlearn.errors import UnsupportedRequestError

_HARMLESS: tuple[Gap, ...] = ("steps", "updates")


class LocalRounds:
    """The local steps of a run's peers without averaging; optimizers keep state."""

    def __init__(self, run: TrainedRun) -> None:
        """Prepare batches and kernel."""
        config, n = replace(config_of_more_steps(run), trainer=DSgd()), run.data.n
        data = LocalData.of(run.data, config, run.schedule)
        self._shard = Shard(LocalWork(data, run.model, config, run.rng), config)
        (self._alone,) = link(sp.eye_array(n, format="csr"), [np.arange(n)])
        self._slots: dict[str, Tensor] = {}

    def __call__(self, t: int, params: Tensor) -> Tensor:
        """Return the models after the local steps of round t, shape ``(N, P)``."""
        self._shard.load(self._alone, params, self._slots, t)
        self._shard.begin(t)
        self._shard.finish(t, {})
        self._slots = self._shard.rows()
        return self._slots.pop("params")


def averaged(run: TrainedRun, t: int, params: Tensor, local: Tensor) -> Tensor:
    """Return the end of round t, whose local steps took ``params`` to ``local``."""
    weights = as_csr(run.schedule.at(t).weights, params.dtype)
    if run.config.trainer.form == "cta":
        return mix(params, weights) + (local - params)
    return mix(local, weights)


def stored_updates(run: TrainedRun) -> Iterator[Tensor]:
    """Yield what the local steps of each round added to the models, ``(N, P)``."""
    replay, steps = Replay(run), LocalRounds(run)
    params = replay.initial.params
    for t in range(run.state.round):
        local = steps(t, params)
        yield local - params
        params = averaged(run, t, params, local)
    replay.check_end(PeerState(params=params, round=run.state.round))


def reweighting(before: TrainedRun, after: TrainedRun) -> Tensor:
    """Return each peer's weight after a request over that before, ``(N, 1)``.

    It is 0 for a peer without rows, whose share goes to the others.
    """
    old, new = (
        peer_scale(run.data, run.config.peer_weighting, run.schedule)
        for run in (before, after)
    )
    return torch.from_numpy(new / np.where(old > 0, old, 1.0))[:, None]


def check_updates(config: SimulationConfig, name: str) -> None:
    """Refuse what the settings alone show ``check_history`` to refuse."""
    for gap, why in gaps(config).items():
        if gap not in _HARMLESS:
            raise UnsupportedRequestError(
                f"training: must be d-sgd for {name}, which goes through its updates "
                f"again, got {why}"
            )


def check_history(run: TrainedRun, name: str) -> None:
    """Refuse a state that is not its start plus averaged updates."""
    why = uncovered(run, despite=_HARMLESS)
    if run.config.device != "cpu":
        why = f"device={run.config.device!r}"
    if why:
        raise UnsupportedRequestError(
            f"run: must be trained by d-sgd on a CPU for {name}, which goes through "
            f"its updates again, got one trained with {why}; use retrain or fine-tune"
        )
    if run.carried_out:
        raise UnsupportedRequestError(
            f"run: must be as training left it for {name}, got one that request "
            f"{run.carried_out[-1].request_id} has changed; use retrain or fine-tune"
        )
