"""A hint, once per process, that a long training could use the idle cores."""

import logging
import os

from dfl_unlearn._core.progress import SWITCH, format_duration, progress_is_shown
from dfl_unlearn.engine.available_resources import cores
from dfl_unlearn.engine.backend import RoundInfo
from dfl_unlearn.engine.backend_inputs import EngineSetup

_log = logging.getLogger(__name__)

_OBSERVED_SECONDS, _REMAINING_SECONDS = 10.0, 60.0
# The kernels that threads speed up, with the time of a local step from which they do.
_STEP_SECONDS = {"compiled": 1e-3, "loop": 0.02, "channels-last": 0.02}


class IdleCoresHint:
    """A callback for training in this process that times the first rounds."""

    _was_given = False

    def __init__(self, setup: EngineSetup) -> None:
        """Prepare for a training whose kernel and chunk size are resolved."""
        config = setup.config
        self._setup, self._rounds, self._seconds = setup, -1, 0.0
        self._is_open = (
            (config.device, config.threads) == ("cpu", 1)
            and config.kernel in _STEP_SECONDS
            and config.local.known
            and not IdleCoresHint._was_given
            and progress_is_shown()
            and os.environ.get(SWITCH) != "0"
        )

    def on_round(self, info: RoundInfo) -> None:
        """Count a round's time, and decide when enough has passed."""
        if not self._is_open:
            return
        self._rounds += 1
        self._seconds += info.seconds if self._rounds else 0.0  # the first warms up
        if self._seconds < _OBSERVED_SECONDS:
            return
        self._is_open = False
        config, data = self._setup.config, self._setup.data
        per_round = self._seconds / self._rounds
        remaining = per_round * (config.rounds - info.round)
        steps = int(config.local.per_round(data.sizes).sum())
        threads = _usable_cores()
        if config.kernel == "compiled":  # they divide the peers of a chunk
            threads = min(threads, data.n, int(config.chunk_peers))
        is_large = per_round >= steps * _STEP_SECONDS[config.kernel]
        if threads > 1 and is_large and remaining >= _REMAINING_SECONDS:
            IdleCoresHint._was_given = True
            _log.warning(
                "training uses 1 core for about %s more, while others are idle; "
                "threads=%d in SimulationConfig or under [training] can speed up such "
                "a run, but changes its digest and may change the rounding of results",
                format_duration(remaining),
                threads,
            )


def _usable_cores() -> int:
    """Return this process's core plus the idle ones that it may use."""
    if not hasattr(os, "getloadavg"):
        return cores()
    others = max(0.0, os.getloadavg()[0] - 1)
    return min(cores(), round((os.cpu_count() or 1) - others))
