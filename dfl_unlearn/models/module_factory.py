"""Functions and classes that build a user's module, once for each seed."""

from collections.abc import Callable
from typing import TypeGuard

from torch import nn

from dfl_unlearn._core import validate
from dfl_unlearn._core.signatures import signature
from dfl_unlearn.errors import InvalidTypeError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.modules.initialization import use_as_global_rng
from dfl_unlearn.rng import RngTree

ModuleFactory = Callable[[], nn.Module | FlatModel]


def is_factory(model: object) -> TypeGuard[ModuleFactory]:
    """Return whether a ``model`` argument builds the model instead of being it."""
    return callable(model) and not isinstance(model, nn.Module | FlatModel)


def built_with_seed(
    model: FlatModel | nn.Module | str | ModuleFactory, seed: int | None
) -> FlatModel | nn.Module | str:
    """Return a factory's model, drawn from the seed; any other model as it is.

    Raises:
        InvalidTypeError: If the factory needs arguments, or returns no model.
    """
    if isinstance(model, nn.Module | FlatModel | str) or not callable(model):
        return model
    try:
        signature(model).bind()
    except TypeError:
        raise InvalidTypeError(
            "model: must build a module without arguments, got "
            f"{validate.safe_repr(model)}, which needs some; pass e.g. "
            "lambda: nn.Linear(64, 10)"
        ) from None
    with use_as_global_rng(RngTree(seed or 0).torch("init")):
        built: object = model()
    if not isinstance(built, nn.Module | FlatModel):
        raise InvalidTypeError(
            f"model: must return a torch module, got {validate.safe_repr(built)} from "
            f"{validate.safe_repr(model)}; return the module that it builds"
        )
    return built
