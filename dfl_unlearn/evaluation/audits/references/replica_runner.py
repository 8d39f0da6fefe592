"""Seeding, execution and progress reporting of audit replicas."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

import torch
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.progress import Phase, phase, showing_progress
from dfl_unlearn.data.forget import ForgetRequest, ResolvedRequest
from dfl_unlearn.errors import ResidualExceedsCapError
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.tracing.independent_trainings import BLOCK_REPLICAS

Progress = Callable[[str, int, int], None]
"""Progress callback, called with the stage, the replicas done and their total."""


def no_progress(stage: str, done: int, total: int) -> None:
    """Ignore a progress report."""


@contextmanager
def audit_progress(progress: Progress | None) -> Iterator[Progress]:
    """Yield the callback of an audit: ``progress``, or one that shows the stages."""
    current: Phase | None = None

    def show(stage: str, done: int, total: int) -> None:
        nonlocal current
        if current is None or not done:
            current = Phase(stage, total, unit="replicas")
            current.open()
        current.advance(done - current.done)
        if done == total:
            current.close()

    with showing_progress(progress is None), phase("auditing"):
        yield progress or show


def resolve_with_id(run: TrainedRun, request: ForgetRequest) -> ResolvedRequest:
    """Return the request resolved against a run's data, with an id."""
    validate.of_type(TrainedRun, run=run)
    validate.of_type(ForgetRequest, request=request)
    request.require_undated("for an audit")
    request = run.resolved(request.require_samples())
    if request.request_id:
        return request
    return replace(request, request_id=f"r{run.requests}")


def replica_rng_trees(run: TrainedRun, world: str, count: int) -> list[RngTree]:
    """Return the RNG trees of replicas: ``audit/<seed>/<world>/<index>``."""
    root = RngTree(f"audit/{run.rng.seed}").child(world)
    return [root.child(str(index)) for index in range(count)]


def progress_counter(
    progress: Progress, stage: str, total: int
) -> Callable[[int], None]:
    """Return a callback that adds newly finished replicas to the progress."""
    done = 0
    progress(stage, 0, total)

    def told(more: int) -> None:
        nonlocal done
        done += more
        progress(stage, done, total)

    return told


def map_replicas(
    stage: str,
    act: Callable[[Tensor, RngTree], Tensor],
    params: Tensor,
    trees: Sequence[RngTree],
    progress: Progress = no_progress,
    *,
    together: Callable[[Tensor, Sequence[RngTree]], Tensor | None] | None = None,
) -> Tensor:
    """Apply ``act`` to each replica's models ``(R, N, P)``; return ``(R, S, P)``.

    ``together`` does the same for a block of replicas, or returns None. It is not asked
    again after that.
    """
    advance, results = progress_counter(progress, stage, len(trees)), list[Tensor]()
    while together is not None and len(results) < len(trees):
        some = slice(len(results), len(results) + BLOCK_REPLICAS)
        if (block := together(params[some], trees[some])) is None:
            break
        results += block
        advance(len(block))
    for index in range(len(results), len(trees)):
        try:
            results.append(act(params[index], trees[index]))
        except ResidualExceedsCapError as error:
            raise ResidualExceedsCapError(
                f"replica {index} ({trees[index].seed}): {error}; a rejection is "
                "public, so every replica must pass: leave a larger margin between the "
                "training residual and its bound"
            ) from error
        advance(1)
    return torch.stack(results)
