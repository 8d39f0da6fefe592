"""This package's side of ``peers.py``: the first rounds of a call of ``simulate``."""

import time
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import patch

from others.job import Job
from torch import Tensor

from dfl_unlearn import ExecutionConfig, simulate
from dfl_unlearn.engine.config import KernelName
from dfl_unlearn.engine.ray.backend import RayBackend
from dfl_unlearn.engine.rounds.inline_backend import Inline

LEAST_S = 1.5  # minimum seconds of timed rounds, for a stable median


class Enough(Exception):
    """Stops a run once enough rounds have been timed."""


def race(
    job: Job, *, planned: int, workers: int = 1, kernel: KernelName = "auto"
) -> tuple[list[float], Tensor, str]:
    """Return round end times, final parameters and the kernel that ran."""
    config = replace(job.config, rounds=planned, kernel=kernel)
    kind, execution = Inline, None
    if workers > 1:
        kind, execution = RayBackend, ExecutionConfig(engine="ray", workers=workers)
    ends, found = [], []

    def on_round(info) -> None:
        ends.append(time.perf_counter())
        if info.round == job.config.rounds:
            backend, setup, *_ = start.call_args.args
            found.extend([backend.gather().params.clone(), setup.config.kernel])
        if found and ends[-1] - ends[0] >= LEAST_S:
            raise Enough

    # A stopped run returns nothing, so capture its backend when it starts.
    noting = patch.object(kind, "start", autospec=True, side_effect=kind.start)
    with noting as start, suppress(Enough):
        simulate(
            job.topology,
            job.data,
            job.model,
            config,
            execution=execution,
            callbacks=[SimpleNamespace(on_round=on_round)],
        )
    return ends, *found
