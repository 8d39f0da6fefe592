"""The backend of ``LeastSquares``: a closed-form first round and its cost."""

import time

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core.roster import Position
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.backend import RoundInfo
from dfl_unlearn.engine.backend_inputs import EngineSetup
from dfl_unlearn.engine.blas_threads import limited_threads
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.messages.simulated_time import simulated_unlearning_seconds
from dfl_unlearn.engine.messages.transport import Transport
from dfl_unlearn.engine.rounds.inline_backend import Inline
from dfl_unlearn.engine.rounds.round_recorder import Recorder
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.engine.trainers.least_squares import LeastSquares
from dfl_unlearn.models.curvature.stored.ridge_integer_sums import RidgeCost, RidgeSums
from dfl_unlearn.topology.graph import Topology


class ClosedFormBackend(Inline):
    """Solves in closed form in round 0; rounds after a forget request use D-SGD.

    ``sums`` (None if round 0 was not run) and ``seconds`` are that round's sufficient
    statistics and wall time.
    """

    sums: RidgeSums | None = None
    seconds = 0.0

    def start(
        self, setup: EngineSetup, state: PeerState, recorder: Recorder | None = None
    ) -> None:
        """Start from a state, which is not modified."""
        self._setup = setup
        super().start(setup, state, recorder)

    def advance(self, t: int) -> RoundInfo:
        """Run round t (from 0); the losses of round 0 are those of its solution."""
        if t > 0:
            return super().advance(t)
        began, setup = time.perf_counter(), self._setup
        data, config, model = setup.data, setup.config, setup.model
        self.sums = RidgeSums.of(data, data.keep, per_class=_per_class(setup))
        theta = solve_ridge(self.sums, data, model.l2).to(config.torch_dtype)
        state = PeerState(params=theta.repeat(data.n, 1), round=1)
        super().start(setup, state, self.recorder)
        loss, norms = np.full(data.n, np.nan), np.zeros(data.n)
        for peer in np.flatnonzero(data.retained).tolist():
            loss[peer] = float(
                model.sample_losses(theta, data.local(Position(peer))).mean()
            )
        self.recorder.after(t, loss, norms, state.params.clone)
        transport = log_closed_form_round(setup)
        self.seconds = time.perf_counter() - began
        return RoundInfo(
            round=1,
            loss=loss,
            gradient_norms=norms,
            seconds=self.seconds,
            simulated_seconds=simulated_unlearning_seconds(
                transport.log,
                config.clock.pace(data.n, setup.rng),
                samples=0,
                requester=0,
            ),
        )


def solve_ridge(sums: RidgeSums, data: PeerData, l2: float) -> Tensor:
    """Run ``sums.solve`` on one thread, so that results are bitwise reproducible."""
    with limited_threads(1):
        return sums.solve(data, l2)


def is_closed_form(config: SimulationConfig, t: int) -> bool:
    """Return whether training round t (from 0) is the closed-form one."""
    return t == 0 and isinstance(config.trainer, LeastSquares)


def log_closed_form_round(
    setup: EngineSetup, transport: Transport | None = None
) -> Transport:
    """Log the closed-form round's work and messages, by default to a new transport."""
    network, data, cost = setup.schedule, setup.data, RidgeCost.of(setup.data)
    assert isinstance(network, Topology)  # time-varying topologies are rejected
    transport = Transport(network) if transport is None else transport
    members: NDArray[np.int64] = network.members
    transport.work(cost.cost_per_sample * data.retained.astype(np.float64))
    payload = cost.sums_bytes(_per_class(setup))
    transport.all_reduce("least-squares sums", payload, int(members[0]))
    transport.work(np.full(len(members), float(cost.solve)), members)
    return transport


def _per_class(setup: EngineSetup) -> bool:
    trainer = setup.config.trainer
    return isinstance(trainer, LeastSquares) and trainer.per_class
