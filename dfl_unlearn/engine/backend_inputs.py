"""The inputs that every backend needs, apart from the initial state."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core.peer_names import format_peer
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.failures.plan_realization import FaultRealization
from dfl_unlearn.engine.trainers.support import TrainerSupport, round_participants
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.rng import RngTree
from dfl_unlearn.topology.graph import Topology, TopologySchedule


@dataclass(frozen=True, kw_only=True)
class EngineSetup:
    """Everything a backend needs besides its initial state.

    ``schedule`` is the topology of every round without faults. The network clock, which
    indexes faults, is ``ahead`` rounds ahead of the training round. ``draws`` overrides
    the faults drawn from ``config.faults``. If it keeps all peers down but those that
    ``among`` marks, the inline backend computes only these.
    """

    schedule: TopologySchedule
    data: PeerData
    model: FlatModel
    config: SimulationConfig
    rng: RngTree
    ahead: int = 0
    draws: FaultRealization | None = None
    among: NDArray[np.bool_] | None = None
    _draw: Callable[..., Any] | None = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        """Look up how the trainer chooses its participants."""
        draw = TrainerSupport(self.config.trainer).participants
        object.__setattr__(self, "_draw", draw)

    def participants(self, t: int) -> NDArray[np.bool_]:
        """Return the mask of the peers that train in round t, unless they are down."""
        drawn = round_participants(self._draw, self.rng, self.data.n, t)
        return drawn if self.among is None else drawn & self.among

    def called(self, peer: int) -> str:
        """Name a peer in a message."""
        fixed = self.schedule if isinstance(self.schedule, Topology) else self.data
        return format_peer(fixed.roster.names, peer)
