"""Run by the tests in processes of their own: trains on Ray and says its digests.

python ray_program.py digests WORKERS...   one line per engine: name, digest
python ray_program.py daemon NAME ROUND    a run whose daemon dies after a round
python ray_program.py signal NAME ROUND FOLDER   a signal comes after a round
"""

import os
import signal
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
sys.path.insert(0, str(Path(__file__).parents[1] / "support"))

import pytest
from ray_faults import inject
from ray_jobs import ROUGH, After, clean, daemon, kill, on_ray

from dfl_unlearn._core.graceful_shutdown import StoppedError, raise_on_signals
from dfl_unlearn.engine.ray.runtime import ray_session
from dfl_unlearn.errors import DflUnlearnError


def say(*words):
    sys.stdout.write(" ".join(map(str, words)) + "\n")
    sys.stdout.flush()


def digests(*workers):
    say("inline", clean().digest, clean(ROUGH).digest)
    with ray_session(max(map(int, workers))):
        for count in workers:
            inject(pytest.MonkeyPatch(), f"delay:20:{count}")
            run, rough = (on_ray(workers=int(count), **c) for c in ({}, CONFIG))
            say(count, run.digest, rough.digest)


CONFIG = {"config": ROUGH}


def daemon_dies(name, round_, folder):
    """End with the error's code when Ray's own process is killed after a round."""
    ends(After(int(round_), lambda: kill(daemon(name))), folder)


def signal_comes(name, round_, folder):
    """End with the signal's code, in the middle of a round."""
    number = getattr(signal, name)
    ends(After(int(round_), lambda: os.kill(os.getpid(), number), wait=0.05), folder)


def ends(blow, folder):
    inject(pytest.MonkeyPatch(), "delay:100")
    try:
        with raise_on_signals():
            on_ray(callbacks=[blow], folder=folder)
    except (DflUnlearnError, StoppedError) as error:
        say(type(error).__name__, str(error))
        sys.exit(error.exit_code)


if __name__ == "__main__":
    modes = {"digests": digests, "daemon": daemon_dies, "signal": signal_comes}
    modes[sys.argv[1]](*sys.argv[2:])
