"""Refusal of a new run that would train differently from what its inputs state.

A stored run is not checked, since it must go on as it was trained.
"""

from dfl_unlearn._core.wording import first_few
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.trainers.support import TrainerSupport
from dfl_unlearn.errors import InvalidArgumentError, UnsupportedModelError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.mixing import metropolis_hastings, out_degree
from dfl_unlearn.topology.schedules import Constant, TopologySequence
from dfl_unlearn.topology.time_varying.explicit_sequence import ListedNetworks

_ROUNDING = 1e-6  # of weights that were stored in float32


def check_new_run(
    topology: Topology, model: FlatModel, config: SimulationConfig
) -> None:
    """Reject buffers that training cannot update, and weights that it cannot use."""
    if model.changing_buffers:
        raise UnsupportedModelError(
            "module: must not update its own buffers, which are neither averaged nor "
            f"stored, got updates of {first_few(sorted(model.changing_buffers))}; keep "
            "running statistics in a layer such as nn.BatchNorm1d(affine=False), or "
            "delete the update"
        )
    _check_private_averaging(topology, config)
    schedule = config.schedule
    if (
        schedule is not None
        and _has_own_weights(topology)
        and not _has_own_weights(schedule.at(0))
    ):
        raise InvalidArgumentError(
            "topology: must have the default mixing weights with a schedule, which "
            "replaces them, got others; leave out the mixing rule, or let the schedule "
            "return a Topology with your weights"
        )
    if not TrainerSupport(config.trainer).ignores_weights:
        return
    if isinstance(schedule, Constant | TopologySequence | ListedNetworks):
        topology = schedule.at(0)  # any other schedule chooses its weights itself
    if _has_own_weights(topology):
        raise InvalidArgumentError(
            "topology: must have the default mixing weights for this "
            f"{type(config.trainer).__name__}, which combines models by its own rule, "
            "got others; give only the graph's edges, or mix by your weights with "
            "d-sgd, RobustGossip(rule='clipped') or RandomWalk()"
        )


def _check_private_averaging(topology: Topology, config: SimulationConfig) -> None:
    """Reject rows that do not sum to 1, which scale the models unless mass is kept."""
    has_mass = config.faults and config.faults.weight_policy == "push_sum"
    network = config.schedule or topology
    if config.private is None or network.stochastic != "column" or has_mass:
        return
    raise InvalidArgumentError(
        f"{'topology' if config.schedule is None else 'schedule'}: must have mixing "
        "weights whose rows sum to 1 for private training, got only columns that do, "
        "as on a directed graph with unequal degrees; use an undirected graph, such as "
        "graph.to_undirected(), or give each peer weights for its incoming edges and "
        "itself that sum to 1, as in Topology.from_graph(weights, mixing='user')"
    )


def _has_own_weights(topology: Topology) -> bool:
    """Return whether the mixing weights differ from those of the default rule."""
    rule = out_degree if topology.directed else metropolis_hastings
    return bool(abs(topology.weights - rule(topology.graph)).max() > _ROUNDING)
