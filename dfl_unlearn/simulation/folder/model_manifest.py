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
from dfl_unlearn.errors import (
    DataMismatchError,
    InvalidArgumentError,
    MissingInputError,
    StoreCorruptError,
)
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
from dfl_unlearn.models.modules.adapters import is_adapter
from dfl_unlearn.models.modules.earlier_rules import follows_present_rules
from dfl_unlearn.models.modules.output_to_logits import has_selected_logits
from dfl_unlearn.models.modules.validation import has_dropout
from dfl_unlearn.models.zoo import models
from dfl_unlearn.simulation.folder.config_and_request_json import request_to_dict
from dfl_unlearn.simulation.folder.earlier_models import (
    has_corrected_layers,
    on_remaining_graph,
    with_stored_module_rules,
)
from dfl_unlearn.simulation.folder.feature_verification import read_verified_tensors
from dfl_unlearn.simulation.folder.format_version import (
    ACCUMULATES,
    COLUMN,
    CONTENTS,
    GRAPH,
    INPUTS_CORRECTED,
    LAYERS,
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


def module_rules_entry(model: FlatModel) -> dict[str, Any]:
    """Return the manifest's entries for a user's module; see ``earlier_rules``."""
    prompt: dict[str, Any] = {}
    if digest := model.prompt_digest():
        prompt[PROMPT] = digest
    if model.differs_from_0_6():
        prompt[INPUTS_CORRECTED] = True
    if model.accumulates or prompt:
        return ({ACCUMULATES: True} if model.accumulates else {}) | prompt
    if not is_custom_module(model) or model.follows_earlier_rules:
        return {}
    module = next(model.modules())[1]
    differs = (
        model.coupling
        or model.own_score
        or has_selected_logits(module)
        or (model.random and not has_dropout(module))
        or any(map(is_adapter, module.modules()))
    )
    column = {COLUMN: list(model.column_targets)} if model.column_targets else {}
    corrected = follows_present_rules(module) and has_corrected_layers(module)
    marks = {LAYERS: corrected, NO_CLASS_SCORES: model.lacks_class_scores}
    return {RULES: bool(differs), **column, **{k: True for k in marks if marks[k]}}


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
    """Rebuild a run's model with its original initial parameters."""
    recipe = manifest["model"]
    start = read_verified_tensors(folder, START, manifest.get("start"))
    model = with_stored_module_rules(model, manifest, data)
    if isinstance(model, FlatModel):
        model = _with_stored_prompt(model, manifest)
    if isinstance(model, FlatModel) and NO_CLASS_SCORES not in manifest:
        model = model.with_accuracy_of_0_6()
    elif isinstance(model, FlatModel):
        model = model.with_stored_loss_score()
    model = with_column_targets(model, manifest.get(COLUMN, ()))
    if recipe is not None and recipe["use"] == NAME:
        found: FlatModel = _rebuild_linearized_model(recipe, model, start, data)
    else:
        found = _rebuild_plain_model(recipe, model, data)
    if ACCUMULATES not in manifest:
        found = found.with_whole_batches()
    if GRAPH in manifest and CONTENTS not in manifest["data"]:
        found = on_remaining_graph(found, manifest[GRAPH])
    if "params" not in start:  # version 0.1.0 always initialized at random
        return (
            found.starting_from(None)
            if is_custom_module(found)
            else found.without_stored_start()
        )
    if found.reads_texts and found.start is not None and found.start.itemsize < 4:
        start = {**start, "params": start["params"].to(found.start)}
    if "origin" not in start:
        return found.starting_from(start["params"], saw=found.saw)
    origin = get_args(Origin)[int(start["origin"])]
    saw = None if origin == "unknown" else origin
    if implied_weight_provenance(found.condition) != origin:
        found = found.starting_from(None)
    return found.starting_from(start["params"], saw=saw)


def _with_stored_prompt(model: FlatModel, manifest: Mapping[str, Any]) -> FlatModel:
    if PROMPT not in manifest:
        return model.with_inputs_of_0_5()
    if INPUTS_CORRECTED not in manifest:
        model = model.with_inputs_of_0_6()
    if model.prompt_digest() != manifest[PROMPT]:
        raise DataMismatchError(
            "model: must have the run's prompt, got other tokens around a question; "
            "pass the tokenizer, template and system message of its training"
        )
    return model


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
