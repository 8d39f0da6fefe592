"""JSON serialization of configurations and forget requests."""

import json
from collections.abc import Container, Mapping
from dataclasses import fields, is_dataclass, replace
from typing import Any, cast

from dfl_unlearn._core import validate
from dfl_unlearn._core.roster import Position
from dfl_unlearn._core.settings_serialization import settings_to_dicts, stored_fields
from dfl_unlearn.accounting.ledger.account_names import PositionalId
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyBudget
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig, foreign, trainers
from dfl_unlearn.engine.failures.plan import FaultPlan, fault_models
from dfl_unlearn.engine.messages.compute_and_link_speeds import NetworkClock
from dfl_unlearn.engine.record.plan import RecordPlan
from dfl_unlearn.engine.trainers.support import TrainerSupport
from dfl_unlearn.errors import InvalidArgumentError, UnknownNameError
from dfl_unlearn.registry import field_names, is_ours, registered_name
from dfl_unlearn.topology.graph import TopologySchedule
from dfl_unlearn.topology.schedules import schedules
from dfl_unlearn.topology.time_varying.explicit_sequence import to_listed_schedule


def config_to_dict(config: SimulationConfig) -> dict[str, Any]:
    """Serialize a configuration to JSON values; the inverse of ``config_from_dict``.

    The registered names of trainer and schedule are stored under the key ``use``.
    """
    if config.schedule is not None:
        config = replace(config, schedule=to_listed_schedule(config.schedule))
    _check_registered(config)
    return describe_config(config)


def describe_config(config: SimulationConfig) -> dict[str, Any]:
    """Return the table of a configuration, even if it cannot be stored."""
    values: dict[str, Any] = settings_to_dicts(
        config, (trainers, fault_models, schedules)
    )
    if config.schedule is None:
        del values["schedule"]
    if config.device == SimulationConfig.device:  # the default is not stored
        del values["device"]
    if not config.local.known:
        values["local"]["use"] = foreign.name_of(config.local)
    if _is_third_party_trainer(config.trainer):
        values["trainer"]["use"] = foreign.name_of(config.trainer)
    elif not is_dataclass(config.trainer):
        values["trainer"] = {}
    name = trainers.find(config.trainer) or registered_name(config.trainer)
    values["trainer"].setdefault("use", name)
    return values


def register_trainer(trainer: Any, beside: Container[type] = ()) -> None:
    """Register a trainer's class for storage, unless it has a name; see ``name_for``.

    Raises:
        InvalidArgumentError: If its fields do not suffice to build it again.
    """
    kind = type(trainer)
    if is_ours(trainer) or (is_dataclass(kind) and trainers.find(kind)):
        return
    stored = {each.name for each in fields(kind)} if is_dataclass(kind) else None
    if stored is None or stored != set(field_names(kind) or ()):
        raise InvalidArgumentError(
            f"trainer: must be a dataclass to be stored, got {kind.__name__}; add "
            "@dataclass(frozen=True, kw_only=True) above its definition, and make its "
            "arguments its fields"
        )
    try:
        json.dumps(settings_to_dicts(trainer))
    except TypeError as error:
        raise InvalidArgumentError(
            "trainer: must have numbers, strings or tuples as fields to be stored, got "
            f"{validate.safe_repr(trainer)}; move other values out of its fields"
        ) from error
    trainers.replace(trainers.name_for(kind, beside), kind)


def config_from_dict(values: Mapping[str, Any]) -> SimulationConfig:
    """Deserialize the result of ``config_to_dict``."""
    record = dict(values["record"])
    return SimulationConfig.plain(
        **{
            **values,
            "trainer": _trainer_from_dict(dict(values["trainer"])),
            "schedule": _schedule_from_dict(values.get("schedule")),
            "local": _local_steps_from_dict(values["local"]),
            "local_layers": _lists_to_tuples(values.get("local_layers", ())),
            "faults": _faults_from_dict(values["faults"]),
            "record": RecordPlan(**{**record, "parts": frozenset(record["parts"])}),
            "privacy_budget": PrivacyBudget(**values["privacy_budget"]).with_accounts(
                PositionalId
            ),
            "clock": NetworkClock(**values["clock"]),
        }
    )


def _check_registered(config: SimulationConfig) -> None:
    """Register the trainer, and reject other parts that have no stored name."""
    register_trainer(config.trainer)
    for model in config.faults.models:
        fault_models.name_of(model)
    schedule = config.schedule
    if schedule is not None and not (
        schedules.find(schedule) and getattr(schedule, "in_files", True)
    ):
        raise InvalidArgumentError(
            "config.schedule: must be registered and serializable to store a run, "
            f"got {type(schedule).__name__}; register its class with schedules, or "
            "list its rounds with ListedNetworks.of(schedule.at, rounds)"
        )


def _is_third_party_trainer(trainer: object) -> bool:
    return is_ours(trainer) and TrainerSupport(trainer).trusted is not None


def _third_party_from_dict(given: dict[str, Any]) -> Any:
    """Rebuild third-party local steps or a trainer without importing their code."""
    kind: Any = foreign.get(given.pop("use"))
    return kind.stored(**given)


def _trainer_from_dict(given: dict[str, Any]) -> Any:
    if given["use"] not in trainers and given["use"] in foreign:
        return _third_party_from_dict(given)
    if (name := given["use"]) not in trainers:
        shown = validate.safe_repr(name)
        raise UnknownNameError(
            f"trainers: {shown} is not registered; import its class, and add "
            f"@trainers.register({shown}) above its definition"
        )
    return trainers.build(given.pop("use"), **given)


def _local_steps_from_dict(values: Mapping[str, Any]) -> LocalSteps:
    given = {name: _lists_to_tuples(value) for name, value in values.items()}
    if "use" in given:
        return cast(LocalSteps, _third_party_from_dict(given))
    return LocalSteps(**given)


def _schedule_from_dict(values: Mapping[str, Any] | None) -> TopologySchedule | None:
    if values is None:
        return None
    given = {name: _lists_to_tuples(value) for name, value in values.items()}
    return schedules.build(given.pop("use"), **given)


def _faults_from_dict(values: Mapping[str, Any]) -> FaultPlan:
    models = []
    for entry in values.get("models", ()):
        given = {name: _lists_to_tuples(value) for name, value in entry.items()}
        models.append(fault_models.build(given.pop("use"), **given))
    return FaultPlan(**{**values, "models": tuple(models)}).with_peers(Position)


def _lists_to_tuples(value: Any) -> Any:
    """Convert JSON lists to tuples, recursively."""
    return (
        tuple(map(_lists_to_tuples, value))
        if isinstance(value, list | tuple)
        else value
    )


_OF_GRAPHS = frozenset({"edges", "feature_dims"})  # omitted from requests on samples


def request_to_dict(request: ResolvedRequest) -> dict[str, Any]:
    """Serialize a request to JSON values; the inverse of ``request_from_dict``."""
    values = stored_fields(request)
    values.pop("by_index", None)  # every stored request is by index
    values.pop("any_owner", None)
    if request.about_graph:
        return values
    return {name: values[name] for name in values if name not in _OF_GRAPHS}


def request_from_dict(values: Mapping[str, Any]) -> ResolvedRequest:
    """Deserialize the result of ``request_to_dict``, ignoring the key ``format``."""
    return ResolvedRequest(
        **{
            **{name: value for name, value in values.items() if name != "format"},
            "items": tuple(tuple(rows) for rows in values["items"]),
            "peers": tuple(values["peers"]),
            "by_index": "edges" in values,
            "coalesced": tuple(values.get("coalesced", ())),
            "test_items": tuple(values.get("test_items", ())),
            **{name: _lists_to_tuples(values[name]) for name in _OF_GRAPHS & {*values}},
        }
    )
