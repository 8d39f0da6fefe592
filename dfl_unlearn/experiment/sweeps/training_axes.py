"""The keywords of ``benchmark`` that change training, as a table and as axes."""

from collections.abc import Mapping
from typing import Any

from dfl_unlearn._core import validate
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.failures.plan import as_fault_plan
from dfl_unlearn.engine.rounds.optimizer_options import normalize_optimizer_name
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.experiment.config_files import BY_KEYWORDS
from dfl_unlearn.experiment.sweeps.listed_values import Named, named_values
from dfl_unlearn.experiment.sweeps.objects_to_config import ObjectTables

ONE_SEED = (0,)
"""The default of ``seeds``."""
_NAMES_OF_NONE = {
    "batch_size": "full",
    "faults": "",
    "patience": "none",
    "schedule": "none",
}
"""What tables call None on an axis, if not ``default``."""


def seeds_of(seeds: Any, settings: dict[str, Any]) -> Any:
    """Take the keyword ``seed`` from the settings, as another name of ``seeds``."""
    seed = settings.pop("seed", None)
    if seed is None:
        return seeds
    if seeds is not ONE_SEED:
        raise InvalidArgumentError(
            f"seed: must not be passed together with seeds, got "
            f"{validate.safe_repr(seed)}; give all of them in seeds"
        )
    return seed


def training_axes(
    tables: ObjectTables, config: Any, settings: Mapping[str, Any]
) -> tuple[dict[str, Any], dict[str, Named]]:
    """Return the first case's table of training, and the axes that vary it.

    ``settings`` are the ``given_settings``, which are empty if there is a ``config``.
    """
    if config is not None:
        configs = named_values("config", config)
        values = [(name, _config_table(tables, one)) for name, one in configs]
        return values[0][1], {"training": values} if values[1:] else {}
    # A table that states only rounds is the same in a file, so it needs no keywords.
    first: dict[str, Any] = {"converge": True}
    axes = {}
    for keyword, given in settings.items():
        values = [
            (name, _keyword_table(tables, keyword, one))
            for name, one in _values_of(keyword, given)
        ]
        first[keyword] = values[0][1]
        if values[1:]:
            axes[f"training.{keyword}"] = values
        if keyword != "rounds" or any(one is None for _, one in values):
            first["converge"] = BY_KEYWORDS
    return first, axes


def _values_of(keyword: str, given: Any) -> Named:
    """Return the values of a keyword; the names of layers in a tuple are one value."""
    is_names = isinstance(given, tuple) and all(isinstance(x, str) for x in given)
    if keyword == "local_layers" and is_names:
        return [("", given)]
    unset = _NAMES_OF_NONE.get(keyword, "default")
    return [
        (unset if value is None and not name else name, value)
        for name, value in named_values(keyword, given)
    ]


def _config_table(tables: ObjectTables, config: object) -> dict[str, Any]:
    if config is None:
        return {"converge": True}
    validate.of_type((SimulationConfig, dict), config=config)
    table: dict[str, Any] = tables.convert(["training"], config)
    table.pop("seed", None)
    return table


def _keyword_table(tables: ObjectTables, keyword: str, value: Any) -> Any:
    """Return one value of a keyword as an experiment's table holds it."""
    if keyword == "faults" and isinstance(value, Mapping) and "use" in value:
        value = {"models": [value]}
    elif keyword == "faults" and not isinstance(value, Mapping):
        plan = as_fault_plan(value)
        return {"models": []} | tables.convert(["training", keyword], plan)
    elif keyword == "rounds" and value is not None:
        validate.integer(rounds=value, at_least=1)
    elif keyword == "optimizer":
        value = normalize_optimizer_name(value)
    elif keyword == "local_layers" and isinstance(value, str):
        value = [value]
    elif keyword == "trainer" and isinstance(value, type):
        value = value()
    elif keyword in ("trainer", "schedule") and isinstance(value, str):
        value = {"use": value}
    return tables.convert(["training", keyword], value)
