"""Fault injection for tests: workers that die or pause at specified points.

``DFL_UNLEARN_FAULT`` holds comma-separated entries:

- ``worker:<round>:<phase>[:<which>[:<times>]]`` kills workers with SIGKILL in a round
  (from 1). ``which`` is a worker's index, or ``*`` (default) for all. The worker dies
  in each of the first ``times`` (default 1) attempts of the round.
- ``delay:<milliseconds>[:<seed>]`` makes every worker pause before each part of a
  round, for a time determined by the seed, the worker and the round. This varies the
  order of completion.

Entries with other prefixes belong to other parts of the package and are skipped.
"""

import hashlib
import os
import re
import signal
import time
from dataclasses import dataclass

from dfl_unlearn.errors import ConfigError

FAULT = "DFL_UNLEARN_FAULT"
_WORKER = re.compile(r"worker:(\d{1,9}):([a-z-]+)(?::(\d{1,9}|\*)(?::(\d{1,9}))?)?")
_DELAY = re.compile(r"delay:(\d{1,9})(?::(\w{1,40}))?")
PHASES = ("before-compute", "after-compute", "during-return")


@dataclass(frozen=True, kw_only=True)
class InjectedDeath:
    """A point at which workers kill themselves.

    Attributes:
        round: The round, from 1.
        phase: One of ``PHASES``.
        which: Index of the worker; None means all.
        times: Number of attempts of the round in which it happens.
    """

    round: int
    phase: str
    which: int | None = None
    times: int = 1

    def __post_init__(self) -> None:
        """Validate the settings."""
        if self.round < 1 or self.times < 1 or self.phase not in PHASES:
            raise ConfigError(
                f"{FAULT}: a worker's entry must have a round and a number of times "
                f">= 1 and a phase of {', '.join(PHASES)}, got {self.round}, "
                f"{self.times} and {self.phase[:200]!r}"
            )


@dataclass(frozen=True, kw_only=True)
class InjectedFaults:
    """The faults that workers inject into themselves.

    ``delay_ms`` is the maximum pause before a part of a round; ``seed`` draws the
    pauses.
    """

    deaths: tuple[InjectedDeath, ...] = ()
    delay_ms: float = 0.0
    seed: str = "0"

    def should_die(self, worker: int, t: int, attempt: int, phase: str) -> bool:
        """Return whether a worker should die at this point."""
        return any(
            (death.round, death.phase) == (t + 1, phase)
            and death.which in (None, worker)
            and attempt < death.times
            for death in self.deaths
        )

    def inject_delay(self, worker: int, t: int, attempt: int, part: str) -> None:
        """Sleep for a time determined by the arguments and the seed."""
        if self.delay_ms > 0:
            text = f"{self.seed}|{worker}|{t}|{attempt}|{part}"
            first = hashlib.sha256(text.encode()).digest()[:4]
            share = int.from_bytes(first, "big") / 2**32
            time.sleep(share * self.delay_ms / 1000)


class DiesWhenPickled:
    """Kills the process that pickles it, so that a worker dies while replying."""

    def __reduce__(self) -> str | tuple[object, ...]:
        """Kill this process."""
        kill_this_process()
        return "never"


def kill_this_process() -> None:
    """Kill this process with SIGKILL."""
    os.kill(os.getpid(), signal.SIGKILL)


def read_injected_faults() -> InjectedFaults:
    """Parse the faults in ``DFL_UNLEARN_FAULT``; none if it is unset."""
    deaths: list[InjectedDeath] = []
    delay = ("0", "0")
    for entry in filter(None, os.environ.get(FAULT, "").split(",")):
        if entry.startswith("worker:"):
            found = _WORKER.fullmatch(entry)
            if found is not None:
                round_, phase, which, times = found.groups()
                deaths.append(
                    InjectedDeath(
                        round=int(round_),
                        phase=phase,
                        which=int(which) if (which or "*") != "*" else None,
                        times=int(times or 1),
                    )
                )
        elif entry.startswith("delay:"):
            found = _DELAY.fullmatch(entry)
            if found is not None:
                delay = (found[1], found[2] or "0")
        else:
            continue
        if found is None:
            raise ConfigError(
                f"{FAULT}: must be worker:<round>:<phase>[:<which>[:<times>]] or "
                f"delay:<milliseconds>[:<seed>], got {entry[:200]!r}"
            )
    return InjectedFaults(deaths=tuple(deaths), delay_ms=float(delay[0]), seed=delay[1])
