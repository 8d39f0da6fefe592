"""Parallel execution of cases as Ray tasks, e.g. on a cluster.

All participating machines must share the sweep's folder.
"""

import json
import time
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any

from dfl_unlearn.engine.ray.runtime import ray_session
from dfl_unlearn.errors import ResourceError
from dfl_unlearn.sweeps.cases import run_case
from dfl_unlearn.sweeps.failures import described
from dfl_unlearn.sweeps.plan import PlannedCase
from dfl_unlearn.sweeps.pool import LOOK_S, Ended, TaskOf, failed, to_text


def side_by_side_on_ray(
    cases: Sequence[PlannedCase], jobs: int, task_of: TaskOf
) -> Iterator[Ended | None]:
    """Run cases in order as Ray tasks of one CPU each, at most ``jobs`` at a time.

    Yields:
        Each case as it ends, and None periodically while waiting.
    """
    left = deque(cases)
    running: dict[Any, tuple[PlannedCase, float]] = {}
    with ray_session(jobs) as session:
        ray = session.ray
        task = ray.remote(_task).options(num_cpus=1, max_retries=0)
        while left or running:
            while left and len(running) < jobs:
                case = left.popleft()
                ref = task.remote(to_text(task_of(case)))
                running[ref] = case, time.monotonic()
            heard, _ = ray.wait(list(running), num_returns=1, timeout=LOOK_S)
            session.check()
            for ref in heard:
                case, began = running.pop(ref)
                yield _ended(ray, ref, case, began)
            if not heard:
                yield None


def _ended(ray: Any, ref: Any, case: PlannedCase, began: float) -> Ended:
    try:
        answer = ray.get(ref)
    except ray.exceptions.RayError as error:
        first = str(error).split("\n")[0]
        answer = (
            type(error).__name__,
            f"its Ray worker was lost: {first}; if the machine was short of memory, "
            "use fewer jobs, and try again with retry_failed",
            ResourceError.exit_code,
        )
    seconds = time.monotonic() - began
    return Ended(case, seconds) if answer is None else failed(case, seconds, *answer)


def _task(arguments: str) -> tuple[str, str, int] | None:
    """Run a case from JSON arguments; return its error description, or None."""
    try:
        run_case(**json.loads(arguments))
    except Exception as error:
        return described(error)
    return None
