"""Storage of a run's model: its recipe and its initial parameters.

Built-in models are rebuilt from a recipe; a custom module must be passed again. Initial
parameters that cannot be redrawn from the seed are stored, as is the linearization
point of a linearized model.
"""

from collections.abc import Mapping
from typing import Any, get_args

import torch
from torch import Tensor, nn

from dfl_unlearn.data.peers import PeerData
from dfl_unlearn.engine.folder.personal import tensors_digest
from dfl_unlearn.errors import (
    InvalidArgumentError,
    MissingInputError,
    StoreCorruptError,
)
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.given import as_model
from dfl_unlearn.models.tangent import NAME, OWN, LinearizedModel, Origin, said
from dfl_unlearn.models.zoo import models
from dfl_unlearn.store.folder import RunFolder

START = "start.safetensors"


def write_start(folder: RunFolder, model: FlatModel) -> str | None:
    """Write user-supplied initial parameters, if any, and return their digest."""
    start = start_tensors(model)
    if start:
        folder.write_tensors(START, start)
    return tensors_digest(start)


def start_tensors(model: FlatModel) -> dict[str, Tensor]:
    """Return the tensors that a recipe lacks; empty for a random initialization."""
    start: dict[str, Tensor] = {}
    if type(model) in (FlatModel, LinearizedModel) and model.start is not None:
        start["params"] = model.start
        origin = said(model.condition)
        if (
            not _is_own(model) or origin == "these_data"
        ):  # otherwise the module states it
            start["origin"] = _code(origin)
    if isinstance(model, LinearizedModel):
        start |= {"point": model.point, "linearized": _settings(model)}
    return start


def read_model(
    folder: RunFolder,
    manifest: Mapping[str, Any],
    model: FlatModel | nn.Module | None,
    data: PeerData,
) -> FlatModel:
    """Rebuild a run's model with its original initial parameters."""
    recipe, start = manifest["model"], _read_start(folder, manifest)
    if recipe is not None and recipe["use"] == NAME:
        found: FlatModel = _linearized(recipe, model, start, data)
    else:
        found = _ordinary(recipe, model, data)
    if "params" not in start:  # version 0.1.0 always initialized at random
        return found.starting_from(None) if _is_own(found) else found
    if "origin" not in start:
        return found.starting_from(start["params"], saw=found.saw)
    origin = get_args(Origin)[int(start["origin"])]
    saw = None if origin == "unknown" else origin
    if said(found.condition) != origin:
        found = found.starting_from(None)
    return found.starting_from(start["params"], saw=saw)


def _read_start(folder: RunFolder, manifest: Mapping[str, Any]) -> Mapping[str, Tensor]:
    known = manifest.get("start")
    if known is None:
        return {}
    start = folder.read_tensors(START)
    if (found := tensors_digest(start)) != known:
        raise StoreCorruptError(
            f"{folder.root}/{START}: must have the digest {str(known)[:16]}..., got "
            f"{str(found)[:16]}...; the file was changed"
        )
    return start


def _ordinary(
    recipe: Mapping[str, Any] | None,
    given: FlatModel | nn.Module | None,
    data: PeerData,
) -> FlatModel:
    if given is not None:
        return as_model(given, data)
    try:
        return as_model(_built(recipe), data)
    except InvalidArgumentError as error:
        raise StoreCorruptError(
            f"manifest.json: model must fit the data, got one that does not "
            f"({error}); the file was changed"
        ) from error


def _linearized(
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
    network = _ordinary(None if inner["use"] == OWN else inner, given, data)
    if network.size != len(start["point"]) or network.loss_name == "custom":
        raise InvalidArgumentError(
            f"model: must have {len(start['point']):,} parameters and a named loss, "
            f"got {network!r}; pass the neural network that was linearized"
        )
    l2, bound, origin = start["linearized"].tolist()
    origin = get_args(Origin)[int(origin)]
    return LinearizedModel(network, start["point"], l2=l2, bound=bound, origin=origin)


def _settings(model: LinearizedModel) -> Tensor:
    """Encode the constants that certificates assume, so that the digest covers them."""
    numbers = torch.tensor([model.l2, model.jacobian_bound], dtype=torch.float64)
    return torch.cat([numbers, _code(model.origin)])


def _code(origin: Origin) -> Tensor:
    return torch.tensor([get_args(Origin).index(origin)], dtype=torch.float64)


def _is_own(model: FlatModel) -> bool:
    return type(model) is FlatModel and model.recipe is None


def _built(recipe: Mapping[str, Any] | None) -> FlatModel:
    if recipe is None:
        raise MissingInputError(
            "model: must be given for this run, got none; it is not a built-in "
            "model: load_run(path, model=FlatModel.from_module(...))"
        )
    recipe = dict(recipe)
    recipe["input_shape"] = tuple(recipe["input_shape"])
    return models.build(recipe.pop("use"), **recipe)
