"""The checkpoint from which rewinding resumes training: stored or reconstructed.

After a first request the final training models are gone or noised, and the record is
dropped. A peer therefore stores its checkpoint as personal state, and every later
request starts from it too. The checkpoint depends on the forget set and is secret.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import NoReturn

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core.assumption import Assumption, Source, State
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.engine.record.local_history import LocalHistory
from dfl_unlearn.engine.rejected_attempts import HINDSIGHT
from dfl_unlearn.errors import (
    MissingInputError,
    MissingRecordError,
    ReconstructionError,
    ResidualExceedsCapError,
    UnsupportedRequestError,
)
from dfl_unlearn.models.curvature.objective_and_operators import Objective
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.methods.rewind.hyperparameters import R2dHyperparameters
from dfl_unlearn.unlearning.methods.rewind.inverse_steps import invert_last_steps
from dfl_unlearn.unlearning.single_model.interface import LocalTask
from dfl_unlearn.unlearning.single_model.workspace import LocalWork

STATE, PLACE = "r2d-start", "r2d-place"
"""Names of personal tensors: the checkpoint, ``(P,)``, and a ``(3,)`` float64 vector of
its step, the error that noise must cover and that error's index in ``_CURVATURES``.
"""

_CURVATURES = ("estimated", "proven", "assumed", "contradicted")
"""Possible sources of L for a reconstructed checkpoint."""


@dataclass(frozen=True, kw_only=True, eq=False)
class RewindCheckpoint:
    """The checkpoint from which training resumes.

    Attributes:
        params: Shape ``(P,)``.
        step: Number of training steps before it, T - K.
        error: Bound on its distance to the true training state, included in the
            sensitivity; 0 for a stored checkpoint.
        source: Its origin, for the certificate.
        curvature: One of ``_CURVATURES``: the source of the L behind ``error``.
        info: Diagnostics for the simulator only, since they depend on the forget set.
    """

    params: Tensor
    step: int
    error: float
    source: Assumption
    curvature: str
    info: dict[str, float | str]

    @property
    def personal(self) -> dict[str, Tensor]:
        """The personal state from which later requests start."""
        known = _CURVATURES.index(self.curvature)
        place = torch.tensor([self.step, self.error, known], dtype=torch.float64)
        return {STATE: self.params, PLACE: place}


def find_checkpoint(
    method: R2dHyperparameters,
    task: LocalTask[TensorBatch],
    work: LocalWork,
    rng: RngTree,
    wanted: int,
) -> RewindCheckpoint | None:
    """Return the latest state within ``wanted`` steps; None if out of budget."""
    history = task.history
    assert history is not None
    known = dict(history.checkpoints) if method.start == "checkpoint" else {}
    if _is_first_request(task):
        known[history.steps] = task.params
    found = {
        step: _stored_checkpoint(step, params, "stored during training")
        for step, params in known.items()
        if step <= wanted
    }
    prior = _checkpoint_of_last_request(task)
    if prior is not None and prior.step <= wanted:
        found.setdefault(prior.step, prior)
    if found:
        return found[max(found)]
    if method.start == "proximal":
        return _reconstruct_checkpoint(method, task, work, rng, wanted)
    raise MissingRecordError(
        f"history: must have a state after at most {wanted} steps, got "
        f"{sorted(history.checkpoints) or 'none'}; train with "
        "record=RecordPlan.for_protocols(method), give an earlier outcome's personal "
        "state as companions, or use start='proximal' after plain gradient steps"
    )


def step_rounding_error(params: Tensor) -> float:
    """Return the relative rounding of one training step in the type of a state."""
    return float(torch.finfo(params.dtype).eps)


def _is_first_request(task: LocalTask[TensorBatch]) -> bool:
    """Return whether the task's parameters are the final state of training."""
    assert task.history is not None
    return task.forget_size + task.retain_size == task.history.samples


def _stored_checkpoint(step: int, params: Tensor, how: str) -> RewindCheckpoint:
    return RewindCheckpoint(
        params=params.detach().clone(),
        step=step,
        error=0.0,
        source=Assumption(
            name="start", value=f"state after {step} steps", source="proven", note=how
        ),
        curvature="proven",
        info={},
    )


def _checkpoint_of_last_request(
    task: LocalTask[TensorBatch],
) -> RewindCheckpoint | None:
    """Return the checkpoint stored by an earlier request, if any."""
    if STATE not in task.companions or PLACE not in task.companions:
        return None
    params = task.companions[STATE].to(task.params)
    step, error, known = task.companions[PLACE].tolist()
    curvature = _CURVATURES[int(known)]
    if error == 0:
        return _stored_checkpoint(int(step), params, "stored by an earlier request")
    return RewindCheckpoint(
        params=params.detach().clone(),
        step=int(step),
        error=error,
        source=_reconstruction_assumption(int(step), error, curvature),
        curvature=curvature,
        info={},
    )


def _reconstruct_checkpoint(
    method: R2dHyperparameters,
    task: LocalTask[TensorBatch],
    work: LocalWork,
    rng: RngTree,
    wanted: int,
) -> RewindCheckpoint | None:
    """Reconstruct the state before the last steps; None if out of budget."""
    history = task.history
    assert history is not None
    _check_steps_invertible(task, history)
    smooth, curvature = method.smoothness, "assumed"
    if smooth is None and history.smoothness is not None:
        smooth = float(history.smoothness.value)
        source = history.smoothness.source
        curvature = source if source in _CURVATURES else "assumed"
    if smooth is None:
        curvature = "estimated"

    def count(gradients: int) -> None:
        work.sample_gradients += gradients

    failure = ""
    try:
        found = invert_last_steps(
            _objective_by_step(task, history),
            task.params,
            history.rates,
            steps=history.steps - wanted,
            rng=rng,
            decay=history.weight_decay,
            smoothness=smooth,
            rounding=step_rounding_error(task.params),
            stop=work.spent,
            count=count,
        )
    except ReconstructionError as failed:
        if smooth is None or smooth * history.rates.max() >= 1:
            raise
        failure = str(failed)
    if failure:
        _raise_start_error_exceeded(method, failure)
    if found is None:
        return None
    if found.exceeded:
        curvature = "contradicted"
    params = found.params.to(task.params)
    error = found.error + step_rounding_error(params) * float(found.params.norm())
    if not error <= method.start_error:
        _raise_start_error_exceeded(
            method, f"the error of the reconstructed state may be {error:.3g}"
        )
    return RewindCheckpoint(
        params=params,
        step=wanted,
        error=method.start_error,
        source=_reconstruction_assumption(wanted, method.start_error, curvature),
        curvature=curvature,
        info={
            "start_error": error,
            "start_amplification": found.amplification,
            "start_residual": found.residual,
            "start_curvature": found.curvature,
        },
    )


def _raise_start_error_exceeded(method: R2dHyperparameters, evidence: str) -> NoReturn:
    """Raise for a reconstructed state whose error may exceed ``start_error``."""
    raise ResidualExceedsCapError(
        "start_error: the state before the last steps could not be reconstructed to "
        f"within {method.start_error:g}; nothing was sent. Keep checkpoints, rewind "
        "fewer steps, or choose a larger value for all requests in advance; "
        f"{HINDSIGHT}",
        evidence=evidence,
    )


def _reconstruction_assumption(step: int, cap: float, curvature: str) -> Assumption:
    how: dict[str, tuple[Source, State, str]] = {
        "proven": ("measured", "held", "a bound"),
        "assumed": ("assumed", "held", "as stated"),
        "estimated": ("estimated", "held", "estimated"),
        "contradicted": (
            "assumed",
            "violated",
            "as stated, but a larger curvature was measured",
        ),
    }
    source, state, known = how[curvature]
    return Assumption(
        name="start",
        value=f"state after {step} steps, reconstructed",
        source=source,
        state=state,
        note=f"error at most {cap:.3g}, a public bound that the noise covers: "
        "residuals and rounding, amplified by 1/(1 - eta L) per step, were below "
        f"it, L {known}",
    )


def _check_steps_invertible(
    task: LocalTask[TensorBatch], history: LocalHistory
) -> None:
    """Reject training whose steps cannot be inverted."""
    if found := history.irreversible_features:
        raise UnsupportedRequestError(
            f"start: must be 'checkpoint' for a training with {', '.join(found)}, got "
            "'proximal'; only plain gradient steps can be undone"
        )
    if not _is_first_request(task):
        raise MissingInputError(
            f"task: must have all {history.samples} training samples to undo its "
            f"steps, got {task.forget_size + task.retain_size}; give the earlier "
            "outcome's personal state as companions, or use start='checkpoint'"
        )


def _objective_by_step(
    task: LocalTask[TensorBatch], history: LocalHistory
) -> Callable[[int], Objective]:
    """Return a function from each training step to its objective."""
    assert task.forget is not None
    assert task.retain is not None
    order = np.argsort(np.concatenate([task.forget_rows, task.retain_rows]))
    at = torch.from_numpy(order)
    inputs = torch.cat([task.forget.inputs, task.retain.inputs])[at]
    labels = torch.cat([task.forget.labels, task.retain.labels])[at]

    def of(rows: NDArray[np.int64]) -> Objective:
        weights = np.zeros(history.samples)
        weights[rows] = 1 / len(rows)
        return Objective(
            model=task.model, inputs=inputs, labels=labels, weights=weights
        )

    whole = of(np.arange(history.samples))

    def objective(step: int) -> Objective:
        rows = history.batch_rows(step)
        return whole if len(rows) == history.samples else of(rows)

    return objective
