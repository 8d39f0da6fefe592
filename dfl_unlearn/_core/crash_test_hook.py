"""Fault injection for crash tests: the process kills itself at a named point.

``DFL_UNLEARN_FAULT`` holds a comma-separated list of points such as
``checkpoint:12:fsync``, which name a component, a round and the step after which to
crash. SIGKILL gives the process no chance to clean up.
"""

import os
import signal

FAULT = "DFL_UNLEARN_FAULT"


def crash_if_requested(who: str, when: int, where: str) -> None:
    """Kill this process if ``DFL_UNLEARN_FAULT`` lists this point."""
    asked = os.environ.get(FAULT)
    if asked and f"{who}:{when}:{where}" in asked.split(","):
        os.kill(os.getpid(), signal.SIGKILL)
