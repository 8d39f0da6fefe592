"""Reconciliation of a user-supplied topology, dataset, model and configuration."""

import logging
from dataclasses import replace
from functools import partial

import numpy as np
import torch
from torch import nn

from dfl_unlearn._core import validate
from dfl_unlearn._core.peer_names import as_label, has_names
from dfl_unlearn._core.roster import Roster
from dfl_unlearn.accounting.ledger.account_names import by_position
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.float_labels import (
    distinct_integer_targets,
    original_label_range,
    to_classification,
    with_original_labels,
)
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.peer_naming import with_names
from dfl_unlearn.data.preprocessing_assumptions import restandardized
from dfl_unlearn.engine.config import SimulationConfig, trainers
from dfl_unlearn.engine.kernels.selection import requested_or_default_kernel
from dfl_unlearn.engine.trainers.least_squares import LeastSquares
from dfl_unlearn.engine.trainers.push_sum import PushSum
from dfl_unlearn.engine.trainers.support import TrainerSupport
from dfl_unlearn.errors import (
    DataError,
    InvalidArgumentError,
    UnsupportedModelError,
    UnsupportedRequestError,
)
from dfl_unlearn.models.as_model import (
    as_model,
    outputs_for_classes,
    treats_labels_as_classes,
)
from dfl_unlearn.models.column_targets import with_target_shapes
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.graph_interface import ModelOnGraph
from dfl_unlearn.models.modules.rules import rules_of
from dfl_unlearn.models.multi_input import data_for_model, unpacking
from dfl_unlearn.models.target_scale import takes_standardized_targets
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.peer_departure import without_peer
from dfl_unlearn.topology.schedules import resolve_schedule
from dfl_unlearn.topology.time_varying.explicit_sequence import ListedNetworks

_log = logging.getLogger(__name__)


def topology_after_request(
    topology: Topology, config: SimulationConfig, request: ForgetRequest
) -> Topology:
    """Return the topology after a request; unchanged unless the requester leaves."""
    if not request.leaves:
        return topology
    causes = []
    if config.faults.unreliable:
        causes.append("faults")
    if config.schedule is not None:
        causes.append("a schedule")
    if causes:
        raise UnsupportedRequestError(
            f"departure: must be 'relay' for a run with {' and '.join(causes)}, got "
            f"'leave'; use departure='relay', or train without {' or '.join(causes)}"
        )
    return without_peer(topology, topology.peer_index(request.requester))


def match_peer_names(topology: Topology, data: PeerData) -> tuple[Topology, PeerData]:
    """Match vertices to peers' data by name; an unnamed side takes the other's."""
    for peer in topology.left if topology.n == data.n else ():
        if data.retained[peer]:
            raise DataError(
                f"data: must hold no samples of peer {topology.roster.label(peer)}, "
                f"which has left the network, got {data.retained[peer]}; use the data "
                "of outcome.as_run()"
            )
    if topology.n != data.n:
        return topology, data
    data = with_names(data, topology.labels)
    if data.roster.has_names and not topology.roster.has_names:
        topology = replace(topology, labels=tuple(map(as_label, data.roster.names)))
    return topology, data


def owner_refusal(data: PeerData, model: object) -> UnsupportedModelError | None:
    """Return the error for a GNN that was cut for the data of another partition."""
    if not isinstance(model, ModelOnGraph) or model.cut_ratio is None:
        return None
    if not (mismatch := model.owner_mismatch(data)):
        return None
    return UnsupportedModelError(
        f"model: must have the same owners as the data, got {mismatch}; pass the data "
        "and the model from one call of peers_of"
    )


def check_owners(data: PeerData, model: FlatModel) -> None:
    """Raise a new run's ``owner_refusal``, and warn of any other mismatch."""
    if refusal := owner_refusal(data, model):
        raise refusal
    warn_of_other_owners(data, model)


def warn_of_other_owners(data: PeerData, model: FlatModel) -> None:
    """Warn if a GNN's graph is not the one that the data's peers hold."""
    if not isinstance(model, ModelOnGraph) or data.node_owner is None:
        return
    if mismatch := model.owner_mismatch(data):
        _log.warning(
            "model: has %s, so a requested node or edge can stay in it, and graph "
            "requests have no guarantee; train on both results of one call of peers_of",
            mismatch,
        )
    elif model.made_for is not None and data.n > 1:  # one peer pools all parts
        pieces = np.unique([model.made_for, data.node_owner], axis=1).shape[1]
        if pieces > len(np.unique(data.node_owner)):
            _log.warning(
                "model: was made for a finer partition than the data, so it may lack "
                "edges within a peer; for those, use the data's model from peers_of"
            )


def float_labels_to_classes(
    model: FlatModel | nn.Module | str, data: PeerData
) -> PeerData:
    """Reduce the data to the model's inputs, and floats to classes if it classifies."""
    data = data_for_model(model, data)
    values = distinct_integer_targets(data)
    if len(values) < 2:
        return _with_targets_for(model, _numbered_like_outputs(model, data))
    fitted = unpacking(model, data, quiet=True)
    if data.column_targets:
        fitted = with_target_shapes(fitted, data.store, 0, column=True)
    if not treats_labels_as_classes(fitted, data.store.inputs, values=values):
        return _with_targets_for(model, data)
    _log.warning(
        "labels: the floats %s are treated as classes, since the model is a classifier",
        validate.safe_repr(values[:10]),
    )
    return _numbered_like_outputs(model, to_classification(data))


def _with_targets_for(model: FlatModel | nn.Module | str, data: PeerData) -> PeerData:
    """Undo the scaling of a table's targets if the model needs their own units."""
    table = data.preprocessing
    if table is None or table.source not in ("test", "train") or data.num_classes:
        return data
    if isinstance(model, str) or not table.scales_targets:
        return data
    store = TensorBatch(data.store.inputs, table.original_targets(data.store.labels))
    flat = as_model(model, replace(data, store=store))
    # Constant inputs keep the choice independent of the samples.
    if takes_standardized_targets(flat, torch.ones_like(store.inputs[:2])):
        return data
    return restandardized(data, table.with_unscaled_targets())


def _numbered_like_outputs(model: object, data: PeerData) -> PeerData:
    """Undo the renumbering of labels if the model has an output for each original."""
    least = original_label_range(data)
    if not least or not isinstance(model, FlatModel | nn.Module):
        return data
    flat = model if isinstance(model, FlatModel) else None
    module = model if isinstance(model, nn.Module) else next(model.modules())[1]
    if "renumbered-labels" in rules_of(module):
        return data
    fitted = unpacking(model, data, quiet=True)
    if not (outputs := outputs_for_classes(fitted, data.store.inputs, least)):
        return data
    # Under an unknown loss, further outputs may be an embedding instead of classes.
    by_label = flat is None or (
        type(flat) is FlatModel
        and flat.recipe is None
        and (outputs == least or flat._loss is None or flat._loss.of_classes)
    )
    if not by_label or data.backdoor is not None:  # whose target is a class index
        _log.warning(
            "labels: are renumbered from 0, although the model has %d outputs; if "
            "output k stands for label k, give the data num_classes=%d",
            outputs,
            outputs,
        )
        return data
    return with_original_labels(data, outputs)


def check_batches(data: PeerData, model: FlatModel, config: SimulationConfig) -> None:
    """Reject or announce the steps that cannot be those of a plain PyTorch loop."""
    if not model.coupling or not config.local.known:
        return
    requested_or_default_kernel(model, config)  # rejects clipping with statistics
    if config.clip_norm is not None and model._loss is not None:
        model._loss.check_single_samples()
        _log.warning(
            "loss: is computed for each sample alone and averaged, since gradients are "
            "clipped per sample; steps therefore differ from PyTorch's for %s",
            model.coupling,
        )
    size, sizes = config.local.batch_size, data.sizes
    if model.least_batch > 1 and (size == 1 or sizes.max() == 1):
        raise InvalidArgumentError(
            "local.batch_size: must give batch normalization at least 2 samples, got "
            "batches of 1; raise it, or use FlatModel.from_module(module, loss, "
            "batch_norm='replace')"
        )


def bind_to_topology(config: SimulationConfig, topology: Topology) -> SimulationConfig:
    """Return the configuration with its peers looked up and its schedule fitted."""
    config = with_positions(config, topology.roster)
    if config.schedule is None:
        return config
    return replace(
        config, schedule=resolve_schedule(config.schedule, topology, config.public_seed)
    )


def with_positions(config: SimulationConfig, roster: Roster) -> SimulationConfig:
    """Return the configuration with positions for the peers of faults and limits."""
    budget = config.privacy_budget
    if budget.per_owner or budget.per_observer:
        limits = budget.with_accounts(partial(by_position, roster=roster))
        config = replace(config, privacy_budget=limits)
    if any(model.peers_named() for model in config.faults.models):
        config = replace(config, faults=config.faults.with_peers(roster.index))
    return config


def check_topology_schedule(config: SimulationConfig, topology: Topology) -> None:
    """Reject unusable schedules and warn of a mixing matrix unfit for the trainer."""
    if topology.server and (config.faults or config.schedule is not None):
        raise InvalidArgumentError(
            "topology: must be peer-to-peer for "
            f"{'faults' if config.faults else 'a schedule'}, got 'server'; use "
            "'complete'"
        )
    schedule, trainer = (
        resolve_schedule(config.schedule, topology, config.public_seed),
        config.trainer,
    )
    if isinstance(schedule, ListedNetworks):
        schedule.check_training(config.rounds)
    names = schedule.at(0).labels
    if has_names(names) and topology.roster.has_names and names != topology.labels:
        raise InvalidArgumentError(
            "config.schedule: must list the peers in the order of the topology, got "
            f"{validate.safe_repr(names)}; to match them by name, give a function of "
            "the round, e.g. schedule=own.at"
        )
    fixed = config.schedule is None
    if fixed and isinstance(trainer, PushSum) and topology.stochastic == "row":
        raise InvalidArgumentError(
            "topology: must have weights whose columns sum to 1 for push-sum, got only "
            "rows that do; use trainer=DSgd() to mix by them, or the mixing rule "
            "'out-degree'"
        )
    solves = isinstance(trainer, LeastSquares)
    if solves or TrainerSupport(trainer).network or trainer.form == "events":
        return  # these trainers do not use the mixing matrix
    name = trainers.find(trainer) or type(trainer).__name__
    has_mass = config.faults and config.faults.weight_policy == "push_sum"
    # Warnings, not errors: a custom trainer may correct for such weights.
    if schedule.stochastic == "column" and not has_mass and config.private is None:
        _log.warning(
            "trainer: should be push-sum if the rows of the mixing matrix do not sum "
            "to 1, as in a directed graph, got %s, whose models may grow or shrink "
            "with their incoming edges; use trainer=PushSum()",
            name,
        )
    if schedule.stochastic == "row" and trainer.form == "gradient_tracking":
        _log.warning(
            "trainer: should not rely on the peers' mean if the mixing matrix does "
            "not preserve it, as in epidemic-local, got %s; use d-sgd or push-sum",
            name,
        )
