"""Storage of a run's model: its recipe and its initial parameters.

Built-in models are rebuilt from a recipe; a custom module must be passed again. Initial
parameters that cannot be redrawn from the seed are stored, as is the linearization
point of a linearized model.
"""

from collections.abc import Mapping
from typing import Any, get_args

import torch
from torch import Tensor, nn

from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.personal_state import tensors_digest
from dfl_unlearn.engine.rounds.update_weights import depends_on_scaling
from dfl_unlearn.errors import (
    DataMismatchError,
    InvalidArgumentError,
    MissingInputError,
    StoreCorruptError,
)
from dfl_unlearn.migrations.opened.model_rules import rules_in_effect
from dfl_unlearn.models.as_model import as_model, is_custom_module
from dfl_unlearn.models.column_targets import with_column_targets
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.graph_interface import ModelOnGraph
from dfl_unlearn.models.linearized_model import (
    NAME,
    OWN,
    LinearizedModel,
    Origin,
    implied_weight_provenance,
)
from dfl_unlearn.models.modules.rules import Rule, with_module_rules
from dfl_unlearn.models.modules.unwrapping import unwrap_module
from dfl_unlearn.models.zoo import models
from dfl_unlearn.simulation.folder.config_and_request_json import (
    config_from_dict,
    request_from_dict,
    request_to_dict,
)
from dfl_unlearn.simulation.folder.feature_verification import read_verified_tensors
from dfl_unlearn.simulation.folder.manifest_entries import (
    COLUMN,
    CONTENTS,
    GRAPH,
    NO_CLASS_SCORES,
    PROMPT,
    RULES,
)
from dfl_unlearn.simulation.folder.run_folder import RunFolder

START = "start.safetensors"


def write_initial_params(folder: RunFolder, model: FlatModel) -> str | None:
    """Write user-supplied initial parameters, if any, and return their digest."""
    start = initialization_tensors(model)
    if start:
        folder.write_tensors(START, start)
    return tensors_digest(start)


def initialization_tensors(model: FlatModel) -> dict[str, Tensor]:
    """Return the tensors that a recipe lacks; empty for a random initialization."""
    start: dict[str, Tensor] = {}
    is_stored = type(model) in (FlatModel, LinearizedModel) or model.generates
    if is_stored and model.start is not None:
        start["params"] = model.start
        origin = implied_weight_provenance(model.condition)
        if (
            not is_custom_module(model) or origin == "these_data"
        ):  # otherwise the module states it
            start["origin"] = _encode_origin(origin)
    if model.keeps_start:  # 16 bits widen exactly
        is_narrow = model.start.itemsize < 4
        start["params"] = model.start.float() if is_narrow else model.start
    if isinstance(model, LinearizedModel):
        start |= {"point": model.point, "linearized": _encode_linearization(model)}
    return start


def model_entries(model: FlatModel) -> dict[str, Any]:
    """Return the manifest's entries on how the model reads and scores its samples."""
    entries = {
        PROMPT: model.prompt_digest(),
        COLUMN: list(model.column_targets or ()),
        NO_CLASS_SCORES: model.lacks_class_scores,
    }
    rules = sorted(
        model.rules - {"accuracy-score", "loss-score"}
    )  # see ``_as_trained``
    return {RULES: rules} | {key: value for key, value in entries.items() if value}


def graph_entry(model: FlatModel | None) -> dict[str, Any]:
    """Return the manifest's entry for a GNN whose graph a request has changed."""
    if not isinstance(model, ModelOnGraph) or not model.removed:
        return {}
    removed = [request_to_dict(request) for request in model.removed]
    return {GRAPH: {"removed": removed, "fingerprint": model.contents_digest()}}


def read_model(
    folder: RunFolder,
    manifest: Mapping[str, Any],
    model: FlatModel | nn.Module | None,
    data: PeerData,
) -> FlatModel:
    """Rebuild a run's model with its rules and its original initial parameters."""
    recipe = manifest["model"]
    start = read_verified_tensors(folder, START, manifest.get("start"))
    if unknown := set(manifest[RULES]).difference(get_args(Rule)):
        raise ValueError(f"the rule {min(unknown)}")
    rules = rules_in_effect(manifest[RULES], model, data) - {"scaled-aggregation"}
    model = _as_trained(model, rules, manifest)
    if recipe is not None and recipe["use"] == NAME:
        found: FlatModel = _rebuild_linearized_model(recipe, model, start, data)
    else:
        found = _rebuild_plain_model(recipe, model, data)
    if GRAPH in manifest and CONTENTS not in manifest["data"]:
        found = _on_remaining_graph(found, manifest[GRAPH])
    found = _with_stored_start(found, start)
    is_scaled = "scaled-aggregation" in manifest[RULES]
    if is_scaled and depends_on_scaling(config_from_dict(manifest["training"]), found):
        return found.with_rules({"scaled-aggregation"})
    return found


def _as_trained(
    model: FlatModel | nn.Module | None, rules: set[Rule], manifest: Mapping[str, Any]
) -> FlatModel | nn.Module | None:
    """Return a user's model with the rules, score and prompt of the run."""
    if isinstance(model, nn.Module):
        return with_module_rules(unwrap_module(model), rules) if rules else model
    if not isinstance(model, FlatModel):
        return model
    score: Rule = "loss-score" if NO_CLASS_SCORES in manifest else "accuracy-score"
    model = model.with_rules({*rules, score})
    if model.prompt_digest() != manifest.get(PROMPT):
        raise DataMismatchError(
            "model: must have the run's prompt, got other tokens around a question; "
            "pass the tokenizer, template and system message of its training"
        )
    return with_column_targets(model, manifest.get(COLUMN, ()))


def _on_remaining_graph(model: FlatModel, entry: Mapping[str, Any]) -> FlatModel:
    """Apply the graph requests of a run without ``CONTENTS``, and verify the rest."""
    if isinstance(model, ModelOnGraph):
        remaining = model.with_removed([*map(request_from_dict, entry["removed"])])
        if remaining.graph_fingerprint() == entry["fingerprint"]:
            return remaining
    raise DataMismatchError(
        "model: must be a GNN on the run's graph, got another graph or model; pass "
        "that of peers_of, with the same owners and node indices. Only the forgotten "
        "nodes, edges and features may differ"
    )


def _with_stored_start(found: FlatModel, start: Mapping[str, Tensor]) -> FlatModel:
    """Return the model that begins at the stored parameters, or else at random ones."""
    if "params" not in start:
        if is_custom_module(found):
            return found.starting_from(None)
        return found.with_rules({"random-start"})
    if found.reads_texts and found.start is not None and found.start.itemsize < 4:
        start = {**start, "params": start["params"].to(found.start)}
    if "origin" not in start:
        return found.starting_from(start["params"], saw=found.saw)
    origin = get_args(Origin)[int(start["origin"])]
    saw = None if origin == "unknown" else origin
    if implied_weight_provenance(found.condition) != origin:
        found = found.starting_from(None)
    return found.starting_from(start["params"], saw=saw)


def _rebuild_plain_model(
    recipe: Mapping[str, Any] | None,
    given: FlatModel | nn.Module | None,
    data: PeerData,
) -> FlatModel:
    if given is not None:
        return as_model(given, data)
    try:
        return as_model(_build_from_recipe(recipe), data)
    except InvalidArgumentError as error:
        raise StoreCorruptError(
            f"manifest.json: model must fit the data, got one that does not "
            f"({error}); the file was changed"
        ) from error


def _rebuild_linearized_model(
    recipe: Mapping[str, Any],
    given: FlatModel | nn.Module | None,
    start: Mapping[str, Tensor],
    data: PeerData,
) -> LinearizedModel:
    """Linearize the supplied or rebuilt neural network as it was for the run."""
    inner = {"use": recipe["network"]} | {
        name.removeprefix("network_"): value
        for name, value in recipe.items()
        if name.startswith("network_")
    }
    given = given.network if isinstance(given, LinearizedModel) else given
    network = _rebuild_plain_model(None if inner["use"] == OWN else inner, given, data)
    if network.size != len(start["point"]) or network.loss_name == "custom":
        raise InvalidArgumentError(
            f"model: must have {len(start['point']):,} parameters and a named loss, "
            f"got {network!r}; pass the neural network that was linearized"
        )
    l2, bound, origin = start["linearized"].tolist()
    origin = get_args(Origin)[int(origin)]
    return LinearizedModel(network, start["point"], l2=l2, bound=bound, origin=origin)


def _encode_linearization(model: LinearizedModel) -> Tensor:
    """Encode the constants that certificates assume, so that the digest covers them."""
    numbers = torch.tensor([model.l2, model.jacobian_bound], dtype=torch.float64)
    return torch.cat([numbers, _encode_origin(model.origin)])


def _encode_origin(origin: Origin) -> Tensor:
    return torch.tensor([get_args(Origin).index(origin)], dtype=torch.float64)


def _build_from_recipe(recipe: Mapping[str, Any] | None) -> FlatModel:
    if recipe is None:
        raise MissingInputError(
            "model: must be given for this run, got none; it is not a built-in "
            "model: load_run(path, model=FlatModel.from_module(...))"
        )
    recipe = dict(recipe)
    recipe["input_shape"] = tuple(recipe["input_shape"])
    return models.build(recipe.pop("use"), **recipe)
