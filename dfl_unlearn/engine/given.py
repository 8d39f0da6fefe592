"""Network, data and model that were made apart, fitted to each other."""

import logging
from dataclasses import replace

from torch import nn

from dfl_unlearn._base import validate
from dfl_unlearn.data.assembly.arrange import shared_names
from dfl_unlearn.data.assembly.classes import whole_targets, with_classes
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peers import PeerData
from dfl_unlearn.engine.config import SimulationConfig, trainers
from dfl_unlearn.engine.trainers.least_squares import LeastSquares
from dfl_unlearn.errors import DataError, InvalidArgumentError, UnsupportedRequestError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.given import classifies
from dfl_unlearn.topology.changing.listed import ListedNetworks
from dfl_unlearn.topology.departure import without_peer
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.order import one_line
from dfl_unlearn.topology.schedules import fitted

_log = logging.getLogger(__name__)


def network_after(
    topology: Topology, config: SimulationConfig, request: ForgetRequest
) -> Topology:
    """Return the network that a request leaves; itself unless its peer leaves."""
    if not request.leaves:
        return topology
    if config.faults.unreliable or config.schedule is not None:
        why = "faults" if config.faults.unreliable else "a schedule"
        raise UnsupportedRequestError(
            "departure: must be 'relay' in a network that changes from round to round, "
            f"got 'leave' with {why}; use "
            "departure='relay', or train on a fixed network"
        )
    return without_peer(topology, request.numbered(topology.labels).requester)


def matched(topology: Topology, data: PeerData) -> tuple[Topology, PeerData]:
    """Give each vertex the data of its name, and vertices without names the data's."""
    for peer in topology.left if topology.n == data.n else ():
        if data.retained[peer]:
            raise DataError(
                f"data: must hold no rows of peer {peer}, which has left the network, "
                f"got {data.retained[peer]}; use the data of outcome.as_run()"
            )
    names, labels = data.peer_names, topology.labels
    if names is None or topology.n != data.n:
        return topology, data
    shared = shared_names(data, labels)
    if shared == data.n:
        return topology, data.arranged(labels)
    numbers = tuple(map(str, range(data.n)))
    if labels == numbers:
        shown = tuple(validate.clean(one_line(name)) for name in names)
        return replace(topology, labels=shown), data
    if names == numbers:
        return topology, data
    if shared or set(map(str.casefold, names)) & set(map(str.casefold, labels)):
        raise DataError(
            "data: must call its peers as the network does, got "
            f"{validate.show(sorted(set(names) - set(labels))[:10])} where that has "
            f"{validate.show(sorted(set(labels) - set(names))[:10])}; write them alike"
        )
    _log.warning(
        "data: no peer has the name of a vertex, so they are paired in their order, %s "
        "with %s and so on; write them alike to pair them by name",
        validate.show(names[0]),
        validate.show(labels[0]),
    )
    return topology, data


def labelled_for(model: FlatModel | nn.Module | str, data: PeerData) -> PeerData:
    """Return the data with classes for floats such as 0.0 and 1.0, for a classifier."""
    values = whole_targets(data)
    if len(values) < 2 or not classifies(model, data.store.inputs, values=values):
        return data
    _log.warning(
        "labels: the floats %s are taken as classes after all, since the model is a "
        "classifier",
        validate.show(values[:10]),
    )
    return with_classes(data)


def on_network(config: SimulationConfig, topology: Topology) -> SimulationConfig:
    """Return the settings with a schedule that has the run's peers, links and seed."""
    if config.schedule is None:
        return config
    return replace(config, schedule=fitted(config.schedule, topology, config.seed))


def check_schedule(config: SimulationConfig, topology: Topology) -> None:
    """Refuse networks that cannot train, and warn of weights that do not suit."""
    if topology.server and (config.faults or config.schedule is not None):
        raise InvalidArgumentError(
            "topology: must be a network of peers for "
            f"{'faults' if config.faults else 'a schedule'}, got 'server'; use "
            "'complete'"
        )
    schedule, trainer = fitted(config.schedule, topology, config.seed), config.trainer
    if isinstance(schedule, ListedNetworks):
        schedule.check_training(config.rounds)
    schedule.at(0)
    solves = isinstance(trainer, LeastSquares)
    if solves or hasattr(trainer, "network") or trainer.form == "events":
        return  # they do not mix by these weights
    name = trainers.find(trainer) or type(trainer).__name__
    has_mass = config.faults and config.faults.weight_policy == "push_sum"
    # Warnings, not errors: a trainer of the user's may correct for such weights.
    if schedule.stochastic == "column" and not has_mass:
        _log.warning(
            "trainer: should be push-sum on weights whose rows do not sum to 1, as "
            "those of a directed network, got %s, whose models may grow and shrink "
            "with the arcs that reach them; use trainer=PushSum()",
            name,
        )
    if schedule.stochastic == "row" and trainer.form == "gradient_tracking":
        _log.warning(
            "trainer: should not rest on the peers' mean where the weights do not keep "
            "it, as those of epidemic-local, got %s; use d-sgd or push-sum",
            name,
        )
