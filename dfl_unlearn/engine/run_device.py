"""The device of a trained run, for unlearning and evaluation."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from dfl_unlearn.engine.config import ExecutionConfig, SimulationConfig
from dfl_unlearn.engine.device import check_device, deterministic_device, device_of
from dfl_unlearn.errors import ResourceError
from dfl_unlearn.models.offloading import offloading_to


def available_device(config: SimulationConfig) -> torch.device:
    """Return a run's device, or the CPU on a machine that lacks it."""
    try:
        check_device(config, ExecutionConfig())
    except ResourceError:
        return torch.device("cpu")
    return device_of(config)


@contextmanager
def on_run_device(config: SimulationConfig) -> Iterator[None]:
    """Compute a block's predictions and curvature on ``available_device``.

    The device has the deterministic settings of training.
    """
    device = available_device(config)
    with deterministic_device(device), offloading_to(device):
        yield
