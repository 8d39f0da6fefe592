"""Per-round local updates of every peer: the history that a server would store.

Training does not store them. The rounds are replayed with local steps and averaging
separated, and must end in the run's final state. The replay is simulator overhead: a
baseline's cost counts the bytes that would have been stored, but none of these
gradients.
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
    """Run the peers' local steps without averaging; optimizer state is preserved."""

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
    """Return the models after round t, given ``params`` and their ``local`` result."""
    weights = as_csr(run.schedule.at(t).weights, params.dtype)
    if run.config.trainer.form == "cta":
        return mix(params, weights) + (local - params)
    return mix(local, weights)


def stored_updates(run: TrainedRun) -> Iterator[Tensor]:
    """Yield the local update of each round, shape ``(N, P)``."""
    replay, steps = Replay(run), LocalRounds(run)
    params = replay.initial.params
    for t in range(run.state.round):
        local = steps(t, params)
        yield local - params
        params = averaged(run, t, params, local)
    replay.check_end(PeerState(params=params, round=run.state.round))


def reweighting(before: TrainedRun, after: TrainedRun) -> Tensor:
    """Return each peer's ratio of weight after a request to before, ``(N, 1)``.

    The ratio is 0 for a peer without samples, whose weight goes to the others.
    """
    old, new = (
        peer_scale(run.data, run.config.peer_weighting, run.schedule)
        for run in (before, after)
    )
    return torch.from_numpy(new / np.where(old > 0, old, 1.0))[:, None]


def check_updates(config: SimulationConfig, name: str) -> None:
    """Apply the part of ``check_history`` that needs only the configuration."""
    for gap, why in gaps(config).items():
        if gap not in _HARMLESS:
            raise UnsupportedRequestError(
                f"training: must be d-sgd for {name}, which replays its updates, got "
                f"{why}"
            )


def check_history(run: TrainedRun, name: str) -> None:
    """Require a state that equals the initial parameters plus averaged updates."""
    why = uncovered(run, despite=_HARMLESS)
    if run.config.device != "cpu":
        why = f"device={run.config.device!r}"
    if why:
        raise UnsupportedRequestError(
            f"run: must be trained by d-sgd on a CPU for {name}, which replays its "
            f"updates, got one trained with {why}; use retrain or fine-tune"
        )
    if run.carried_out:
        raise UnsupportedRequestError(
            f"run: must be unchanged since training for {name}, got one that request "
            f"{run.carried_out[-1].request_id} has changed; use retrain or fine-tune"
        )
