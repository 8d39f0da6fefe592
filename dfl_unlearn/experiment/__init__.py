"""Experiments: from a TOML or JSON file to a run folder with results.

``load_experiment`` reads a file and overrides, ``to_config`` serializes the experiment
with all defaults filled in, and ``run_experiment`` executes it. Every error that can be
detected without training is raised before anything is written.
"""

from dfl_unlearn.experiment.build_components import (
    build_parts,
    check_requests,
    resolved_requests,
)
from dfl_unlearn.experiment.config_files import (
    load_experiment,
    read_experiment,
    read_stored,
    to_config,
)
from dfl_unlearn.experiment.definition import Experiment
from dfl_unlearn.experiment.demo import DEMO
from dfl_unlearn.experiment.overrides import override
from dfl_unlearn.experiment.runner import (
    observers_of,
    resume_experiment,
    run_experiment,
    unfinished_experiment,
)

__all__ = [
    "DEMO",
    "Experiment",
    "build_parts",
    "check_requests",
    "load_experiment",
    "observers_of",
    "override",
    "read_experiment",
    "read_stored",
    "resolved_requests",
    "resume_experiment",
    "run_experiment",
    "to_config",
    "unfinished_experiment",
]
