"""The registry that resolves the ``use`` of a table in an experiment, by its key."""

from collections.abc import Mapping
from typing import Any

from dfl_unlearn._core.unlearners import methods, unlearners
from dfl_unlearn.data.datasets import datasets
from dfl_unlearn.data.partition import partitions
from dfl_unlearn.engine.config import trainers
from dfl_unlearn.engine.failures.plan import fault_models
from dfl_unlearn.models.zoo import models
from dfl_unlearn.registry import Registry
from dfl_unlearn.topology.generators import topologies
from dfl_unlearn.topology.schedules import schedules

REGISTRY_BY_KEY: Mapping[str, Registry[Any]] = {
    "topology": topologies,
    "data": datasets,
    "partition": partitions,
    "model": models,
    "trainer": trainers,
    "schedule": schedules,
    "models": fault_models,
    "unlearning": unlearners,
    "method": methods,
    "base": methods,
}
