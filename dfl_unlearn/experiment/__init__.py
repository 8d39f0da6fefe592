"""Experiments: from a TOML or JSON file to a run folder with results.

``load_experiment`` reads a file and overrides, ``to_config`` serializes the experiment
with all defaults filled in, and ``run_experiment`` executes it. Every error that can be
detected without training is raised before anything is written.
"""

from dfl_unlearn.experiment.build_components import (
    build_topology_data_model,
    check_requests,
    resolved_requests,
)
from dfl_unlearn.experiment.config_files import (
    FORMAT,
    experiment_from_dict,
    experiment_to_dict,
    load_experiment,
    read_stored_experiment,
)
from dfl_unlearn.experiment.definition import Experiment
from dfl_unlearn.experiment.demo import DEMO
from dfl_unlearn.experiment.overrides import set_nested_value
from dfl_unlearn.experiment.runner import (
    resume_experiment,
    run_experiment,
    stored_callbacks,
    unfinished_experiment,
)

__all__ = [
    "DEMO",
    "FORMAT",
    "Experiment",
    "build_topology_data_model",
    "check_requests",
    "experiment_from_dict",
    "experiment_to_dict",
    "load_experiment",
    "read_stored_experiment",
    "resolved_requests",
    "resume_experiment",
    "run_experiment",
    "set_nested_value",
    "stored_callbacks",
    "unfinished_experiment",
]
