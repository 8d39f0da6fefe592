"""A run's model as the earlier version that stored the run treated it."""

from collections.abc import Mapping
from typing import Any

from torch import nn

from dfl_unlearn.data.float_labels import distinct_integer_targets, original_label_range
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.errors import DataMismatchError
from dfl_unlearn.models.as_model import is_custom_module
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.graph_interface import ModelOnGraph
from dfl_unlearn.models.modules.adapters import adapters_need_config
from dfl_unlearn.models.modules.earlier_rules import VERSION_0_3, with_earlier_rules
from dfl_unlearn.models.modules.running_statistics import layers_with_unused_statistics
from dfl_unlearn.models.modules.unwrapping import unwrap_module
from dfl_unlearn.simulation.folder.config_and_request_json import request_from_dict
from dfl_unlearn.simulation.folder.format_version import LAYERS, RULES


def with_stored_module_rules(
    model: FlatModel | nn.Module | None, manifest: Mapping[str, Any], data: PeerData
) -> FlatModel | nn.Module | None:
    """Mark a user's module or model if the manifest lacks the entry of later rules."""
    recipe = manifest["model"]
    if recipe is None and RULES not in manifest:
        if isinstance(model, nn.Module):
            model = with_earlier_rules(unwrap_module(model))
        elif isinstance(model, FlatModel) and is_custom_module(model):
            model = model.with_earlier_rules()
    elif recipe is None and LAYERS not in manifest:
        model = with_rules_of_0_3(model, data)
    return model


def with_rules_of_0_3(model: Any, data: PeerData) -> Any:
    """Mark a user's module or model that version 0.3.0 may have treated otherwise."""
    wrapped = isinstance(model, FlatModel) and is_custom_module(model)
    module = next(model.modules())[1] if wrapped else model
    if not isinstance(module, nn.Module):
        return model
    renumbered = original_label_range(data) or distinct_integer_targets(data)
    if not (renumbered or has_corrected_layers(module)):
        return model
    if wrapped:
        return model.with_rules_of_0_3()
    return with_earlier_rules(unwrap_module(module), VERSION_0_3)


def has_corrected_layers(module: nn.Module) -> bool:
    """Return whether version 0.3.0 treated a module's layers differently."""
    return adapters_need_config(module) or bool(layers_with_unused_statistics(module))


def on_remaining_graph(model: FlatModel, entry: Mapping[str, Any]) -> FlatModel:
    """Apply the graph requests of a folder of format 5, and verify what remains."""
    if isinstance(model, ModelOnGraph):
        remaining = model.with_removed([*map(request_from_dict, entry["removed"])])
        if remaining.graph_fingerprint() == entry["fingerprint"]:
            return remaining
    raise DataMismatchError(
        "model: must be a GNN on the run's graph, got another graph or model; pass "
        "that of peers_of, with the same owners and node indices. Only the forgotten "
        "nodes, edges and features may differ"
    )
