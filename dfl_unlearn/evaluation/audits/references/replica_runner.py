"""Seeding, execution and progress reporting of audit replicas."""

from collections.abc import Callable, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.progress import phase
from dfl_unlearn.data.forget import ForgetRequest, ResolvedRequest
from dfl_unlearn.errors import InvalidForgetSetError, ResidualExceedsCapError
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.tracing.independent_trainings import BLOCK_REPLICAS


def resolve_with_id(run: TrainedRun, request: ForgetRequest) -> ResolvedRequest:
    """Return the request resolved against a run's data, with an id."""
    validate.of_type(TrainedRun, run=run)
    validate.of_type(ForgetRequest, request=request)
    request.require_undated("for an audit")
    if request.request_id in {past.request_id for past in run.carried_out}:
        raise InvalidForgetSetError(
            "run: must be from before the request to audit it, got one that has served "
            f"{request.request_id}; pass outcome.run, and audit before you commit"
        )
    request = run.resolved(request.require_samples())
    if request.request_id:
        return request
    return replace(request, request_id=f"r{run.requests}")


def replica_rng_trees(run: TrainedRun, world: str, count: int) -> list[RngTree]:
    """Return the RNG trees of replicas: ``audit/<seed>/<world>/<index>``."""
    root = RngTree(f"audit/{run.rng.seed}").child(world)
    return [root.child(str(index)) for index in range(count)]


def map_replicas(
    stage: str,
    act: Callable[[Tensor, RngTree], Tensor],
    params: Tensor,
    trees: Sequence[RngTree],
    *,
    together: Callable[[Tensor, Sequence[RngTree]], Tensor | None] | None = None,
) -> Tensor:
    """Apply ``act`` to each replica's models ``(R, N, P)``; return ``(R, S, P)``.

    ``together`` does the same for a block of replicas, or returns None. It is not asked
    again after that.
    """
    results: list[Tensor] = []
    with phase(stage, len(trees), unit="replicas") as work:
        while together is not None and len(results) < len(trees):
            some = slice(len(results), len(results) + BLOCK_REPLICAS)
            if (block := together(params[some], trees[some])) is None:
                break
            results += block
            work.advance(len(block))
        for index in range(len(results), len(trees)):
            try:
                results.append(act(params[index], trees[index]))
            except ResidualExceedsCapError as error:
                raise ResidualExceedsCapError(
                    f"replica {index} ({trees[index].seed}): {error}; a rejection is "
                    "public, so every replica must pass: leave a larger margin between "
                    "the training residual and its bound"
                ) from error
            work.advance()
    return torch.stack(results)
