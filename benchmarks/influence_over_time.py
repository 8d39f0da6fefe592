"""Whether ``rank_peers`` finds a backdoor's planter, and what it and the course cost.

    DFL_UNLEARN_DATA=... python benchmarks/influence_over_time.py ranking
    python benchmarks/influence_over_time.py course

``ranking`` plants one backdoor in each of five settings. Its cost is the CPU time of
the ranking over that of one ``leave_out`` per peer without a training curve. The cost
of ``course`` is the CPU time of measuring it for four protocols, without drawing, over
that of one ``simulate``. Each denominator is the mean of a run before and one after.
"""

import argparse
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import dfl_unlearn as dfl
from dfl_unlearn.evaluation.twin.course import influence_courses
from dfl_unlearn.tracing.exact_influence import leave_out


class Setting(NamedTuple):
    """A training of non-IID peers, and the peer whose data are in question."""

    data: str
    model: str
    topology: str
    peers: int
    rounds: int
    peer: int
    seed: int

    def __str__(self) -> str:
        """Return the setting as the first cells of a row."""
        return f"{self.data} | {self.model} | {self.topology} of {self.peers}"

    def load(self) -> dfl.PeerData:
        """Return the peers' data; of image files, 2,400 images and 500 for testing."""
        options = {} if self.data == "digits" else {"rows": 2400, "test_rows": 500}
        return dfl.PeerData.load(
            self.data, self.peers, "dirichlet", seed=self.seed, dataset_options=options
        )

    def train(self, data: dfl.PeerData) -> dfl.TrainedRun:
        """Train with the default settings."""
        return dfl.simulate(
            self.topology, data, self.model, rounds=self.rounds, seed=self.seed
        )


BACKDOORS = (
    Setting("digits", "logistic", "torus", 16, 150, 11, 701),
    Setting("digits", "mlp", "star", 10, 100, 7, 702),
    Setting("mnist", "logistic", "barabasi-albert", 12, 80, 9, 703),
    Setting("mnist", "mlp", "ring", 8, 60, 2, 704),
    Setting("mnist", "small-cnn", "ring", 6, 30, 4, 705),
)
COURSES = (
    Setting("digits", "logistic", "ring", 16, 200, 3, 711),
    Setting("digits", "logistic", "torus", 64, 200, 3, 712),
    Setting("digits", "mlp", "barabasi-albert", 16, 200, 3, 713),
)
PROTOCOLS = (dfl.FineTune(rounds=0), "fine-tune", "newton-fisher", "retrain")


def timed(work: Callable[[], Any]) -> tuple[Any, float]:
    """Return a function's result, and its CPU time in seconds."""
    began = time.process_time()
    return work(), time.process_time() - began


def ranking(setting: Setting) -> str:
    """Return the planter's place and value, the best other value, and the cost."""
    trigger = dfl.Trigger(size=2 if setting.data == "digits" else 4)
    data, _ = dfl.backdoored(
        setting.load(), peer=setting.peer, fraction=0.4, trigger=trigger, target=0
    )
    run = setting.train(data)
    without_curve = replace(run, config=replace(run.config, evaluate_every=0))
    retrain = partial(leave_out, without_curve, dfl.ForgetRequest.whole_peer(0))
    _, first = timed(retrain)
    ranked, seconds = timed(partial(dfl.rank_peers, run, on="triggered"))
    _, second = timed(retrain)
    values = ranked.to_frame()["value"]
    return (
        f"place {ranked.peers.index(setting.peer) + 1} | "
        f"value {values[setting.peer]:.3g} | "
        f"next {values.drop(setting.peer).max():.3g} | "
        f"{seconds / setting.peers / ((first + second) / 2):.2f} N retrainings"
    )


def course(setting: Setting) -> str:
    """Return the cost for a request in the middle of training."""
    train = partial(setting.train, setting.load())
    train()  # loads libraries and kernels
    run, first = timed(train)
    request = dfl.ForgetRequest.whole_peer(setting.peer, round=setting.rounds // 2)
    result = dfl.compare(run, request, PROTOCOLS, reference=False)
    _, seconds = timed(partial(influence_courses, result.outcomes))
    _, second = timed(train)
    return f"{seconds / ((first + second) / 2):.1f} trainings"


def main() -> None:
    """Print one row per setting."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=("ranking", "course"))
    parts = {"ranking": (ranking, BACKDOORS), "course": (course, COURSES)}
    measure, settings = parts[parser.parse_args().part]
    for setting in settings:
        print(f"{setting} | {measure(setting)}", flush=True)


if __name__ == "__main__":
    main()
