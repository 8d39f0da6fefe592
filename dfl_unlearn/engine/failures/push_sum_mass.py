"""Evolution of the push-sum mass, including faults; it is independent of the data."""

from collections.abc import Callable

import numpy as np
from scipy.sparse import csr_array

from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.failures.faults_per_shard import TrainingFaults
from dfl_unlearn.engine.failures.plan_realization import FaultRealization
from dfl_unlearn.engine.trainers.interface import trainer_mixing_topologies
from dfl_unlearn.engine.trainers.push_sum import FLOOR, PushSum
from dfl_unlearn.rng import RngTree
from dfl_unlearn.topology.graph import Topology, TopologySchedule

_LIGHT = 0.03  # below this mass, the default steps lose accuracy on non-IID digits
_LOOK_AHEAD = 1000  # rounds


def push_sum_matrices(
    config: SimulationConfig, schedule: TopologySchedule, rng: RngTree
) -> Callable[[int], csr_array]:
    """Return a map from training round to A; senders keep undelivered weight."""
    networks = trainer_mixing_topologies(config.trainer, schedule)
    if not config.faults:
        return lambda t: networks.at(t).weights
    faults = TrainingFaults(FaultRealization(config.faults, networks, rng), 0)
    return lambda t: faults.weights(t).by_age[0]


def small_mass_warning(config: SimulationConfig, topology: Topology) -> str:
    """Return which peer's steps a small mass will inflate, or ""."""
    if not isinstance(config.trainer, PushSum) or config.trainer.least_mass:
        return ""
    schedule = config.schedule or topology
    weights = push_sum_matrices(config, schedule, RngTree(config.public_seed))
    mass = np.ones(schedule.n)
    for t in range(min(config.rounds - 1, _LOOK_AHEAD)):
        mass = weights(t) @ mass
        if mass.min() < _LIGHT:
            peer = topology.roster.label(int(mass.argmin()))
            return (
                f"push-sum: peer {peer} sends more than it receives, and after round "
                f"{t + 1} its steps are {1 / max(mass.min(), FLOOR):.0f} times the "
                "learning rate; if training diverges or peers disagree, use "
                "PushSum(least_mass=0.1)"
            )
    return ""
