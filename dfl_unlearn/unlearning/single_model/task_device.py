"""Execution of a single-model method on the device of its task."""

from collections.abc import Callable
from dataclasses import replace
from functools import wraps

import torch

from dfl_unlearn._core.placement import HOST, Placement
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.models.modules.initialization import computing_device
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.single_model.interface import (
    LocalOutcome,
    LocalTask,
    unchanged,
)


def on_task_device[Unlearn: Callable[..., LocalOutcome]](unlearn: Unlearn) -> Unlearn:
    """Make a method's ``unlearn(self, task, rng)`` compute on the task's device.

    It gets a task whose parameters and samples are there. The outcome's parameters
    return to where the task had them, and its personal state to the CPU.
    """

    @wraps(unlearn)
    def moved(
        method: object, task: LocalTask[TensorBatch], rng: RngTree, **options: object
    ) -> LocalOutcome:
        _, module = next(task.model.modules())
        device = task.device or computing_device(module, task.params)
        if {Placement.on(device), Placement.on(task.params.device)} == {HOST}:
            return unlearn(method, task, rng, **options)
        with Placement.on(device).entered():
            outcome = unlearn(method, moved_task(task, device), rng, **options)
        params = outcome.params.to(task.params.device)
        personal = {name: tensor.cpu() for name, tensor in outcome.personal.items()}
        return replace(outcome, params=params, personal=personal)

    return moved  # type: ignore[return-value]


def checked_on_task_device[Unlearn: Callable[..., LocalOutcome]](
    unlearn: Unlearn,
) -> Unlearn:
    """Like ``on_task_device``, but validate the task first, with ``unchanged``.

    If there is nothing to forget, that gives the outcome and ``unlearn`` is not called.
    """

    @wraps(unlearn)
    def checked(
        method: object, task: LocalTask[TensorBatch], rng: RngTree
    ) -> LocalOutcome:
        same = unchanged(method, task)
        return unlearn(method, task, rng) if same is None else same

    return on_task_device(checked)  # type: ignore[return-value]


def moved_task(
    task: LocalTask[TensorBatch], device: torch.device
) -> LocalTask[TensorBatch]:
    """Return the task with its parameters and samples on a device."""

    def moved(batch: TensorBatch | None) -> TensorBatch | None:
        if batch is None or task.model.reads_texts:  # only indices of texts
            return batch
        return TensorBatch(batch.inputs.to(device), batch.labels.to(device))

    return replace(
        task,
        params=task.params.to(device),
        forget=moved(task.forget),
        retain=moved(task.retain),
        device=device,
    )
