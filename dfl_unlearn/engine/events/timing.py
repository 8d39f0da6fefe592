"""Durations of local work and of messages, in periods.

Durations depend on the stored samples, not the retained ones, so training has the same
events with and without the forget set.
"""

from dataclasses import replace

import numpy as np

from dfl_unlearn.engine.backend import EngineSetup
from dfl_unlearn.engine.failures.draws import FaultDraws
from dfl_unlearn.engine.failures.models import Straggler
from dfl_unlearn.engine.failures.plan import FaultPlan
from dfl_unlearn.engine.messages.transport import HEADER_BYTES


class Timing:
    """The speeds of ``SimulationConfig.clock``, applied to individual events.

    Attributes:
        period_s: Simulated seconds per round.
        whole: Bytes of a message that holds an entire model.
        slowdown: Factor on each peer's compute time; above 1 for stragglers.
        work: Duration of each peer's local steps, in periods.
    """

    def __init__(self, setup: EngineSetup, period_s: float | None) -> None:
        """Sample the peers' speeds; see ``EventTrainer`` for the period."""
        config, sizes = setup.config, setup.data.sizes
        clock, local = config.clock, config.local
        samples = local.per_round(sizes) * sizes / local.batches(sizes)
        self.whole = HEADER_BYTES + setup.model.size * config.item_size
        self.period_s = period_s or (
            float(np.mean(samples)) / clock.samples_per_s
            + clock.latency_s
            + self.whole / clock.bandwidth_bytes_per_s
        )
        # No peer waits for a straggler, so both policies only lengthen its work.
        slow = [m for m in config.faults.models if isinstance(m, Straggler)]
        plan = FaultPlan(models=tuple(replace(m, policy="wait") for m in slow))
        slowdown = FaultDraws.of(plan, setup.schedule, setup.rng).slowness
        pace = clock.pace(len(sizes), setup.rng)
        seconds = slowdown * samples / pace.samples_per_s
        self.slowdown: list[float] = slowdown.tolist()
        self.work: list[float] = (seconds / self.period_s).tolist()
        self._access: list[float] = (pace.access_s / self.period_s).tolist()
        self._line: list[float] = (pace.bytes_per_s * self.period_s).tolist()

    def way(self, source: int, target: int, nbytes: int) -> float:
        """Return a message's transit time in periods, assuming no contention."""
        return self._access[source] + self._access[target] + nbytes / self._line[source]
