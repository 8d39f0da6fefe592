"""LUNE on a pretrained model: against full fine-tuning, and at one peer of a ring.

    python experiments/lm_lune.py                  # ten minutes, 13 GB
    python experiments/lm_lune.py --preset quick   # seconds, on an untrained model
    python experiments/lm_lune.py model=my-folder

SmolLM2-135M-Instruct unlearns four capitals from one wrong answer each. A score counts
the greedy answers that contain the fact: to the same 4 questions, to 12 rephrased ones,
and to 16 other capitals and 12 world facts that no method trains on. The retain term,
on 12 further capitals, is our addition to LUNE. Full fine-tuning sees the same batch in
every step, so it runs with the first seed only, as does the original model.

On a ring of four, the peers train their adapters for one round. Peer 0 then unlearns
the four capitals, and one round of averaging follows. Peer 2 is not its neighbour.

Writes ``runs/lm_lune/table.csv`` and ``ring.csv``, and resumes after an interruption.
``cpu_s`` is the CPU time of unlearning; ``total_cpu_s`` includes loading, training and
scoring. ``peak_gb`` is the peak memory of a fresh process, on Linux.
"""

import math
import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import lm_facts as facts
import pandas as pd
from settings import check_names, choose, folder_of, kept_lines, processes

from dfl_unlearn import (
    AtPeer,
    ForgetRequest,
    LocalSteps,
    SimulationConfig,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.blas_threads import limited_threads
from dfl_unlearn.engine.personal_state import personalized_params
from dfl_unlearn.language.forget import forget
from dfl_unlearn.language.methods.lune import Lune, NegativeFineTune
from dfl_unlearn.language.models import LanguageModel, LoraModel, peers_of
from dfl_unlearn.rng import RngTree

METHODS: dict[str, NegativeFineTune | None] = {
    "before": None,
    "lune 4e-4": Lune(steps=facts.adamw(12, 4e-4)),
    "lune 1e-3": Lune(steps=facts.adamw(12, 1e-3)),
    "lune + retain": Lune(steps=facts.adamw(20, 1e-3), retain_weight=1.0),
    "full 2e-5": NegativeFineTune(steps=facts.adamw(12, 2e-5)),
    "full 1e-4": NegativeFineTune(steps=facts.adamw(12, 1e-4)),
}
DETERMINISTIC = ("before", "full 2e-5", "full 1e-4")
RING = "ring"
TEXTS = facts.FORGET + facts.RETAIN
GONE = range(len(facts.FORGET))
GROUPS = {
    "same": facts.FORGET,
    "rephrased": facts.REPHRASED,
    "other_capitals": facts.OTHER_CAPITALS,
    "world": facts.WORLD,
}


@dataclass(frozen=True, kw_only=True)
class Settings(facts.ModelSettings):
    """The cases, from ``METHODS`` and ``ring``; ``step_share`` scales their steps."""

    cases: tuple[str, ...] = (*METHODS, RING)
    step_share: float = 1.0
    seeds: tuple[int, ...] = facts.SEEDS
    jobs: int = 2


FULL = Settings()
QUICK = Settings(model=facts.TINY, answer_tokens=2, step_share=0.05, seeds=(0,), jobs=1)


def main(arguments: list[str] | None = None) -> None:
    """Run the script."""
    settings = choose(QUICK, FULL, __doc__, arguments)
    tables = measure(settings)
    folder = folder_of(__file__)
    for name, table in tables.items():
        table.to_csv(folder / f"{name}.csv", index=False, float_format="%.4g")
        by = "reentry" if name == RING else "case"
        means = table.groupby(by, sort=False).mean(numeric_only=True)
        print(means.drop(columns="seed").to_string(float_format="{:.1f}".format))
    print(f"tables: {folder}")


def measure(settings: Settings) -> dict[str, pd.DataFrame]:
    """Return the tables ``table`` and ``ring``, each if it has a case."""
    check_names((*METHODS, RING), cases=settings.cases)
    tasks = [
        (case, seed)
        for case in settings.cases
        for seed in (settings.seeds[:1] if case in DETERMINISTIC else settings.seeds)
    ]
    shared = replace(settings, cases=(), seeds=(), jobs=1)
    if settings.model == facts.TINY:
        found = [cached(shared, task) for task in tasks]
    else:
        with ThreadPoolExecutor(settings.jobs) as threads:
            found = list(threads.map(partial(cached, shared), tasks))
    parts: dict[str, list[dict[str, Any]]] = {}
    for (case, _), rows in zip(tasks, found, strict=True):
        parts.setdefault(RING if case == RING else "table", []).extend(rows)
    return {name: pd.DataFrame(rows) for name, rows in parts.items()}


def cached(settings: Settings, task: tuple[str, int]) -> list[dict[str, Any]]:
    """Return the rows of a case and a seed, from the cache if they are there."""
    case, seed = task
    work = rows_of if settings.model == facts.TINY else rows_of_fresh_process
    return kept_lines(__file__, work, settings, case=case, seed=seed)


def rows_of_fresh_process(
    settings: Settings, case: str, seed: int
) -> list[dict[str, Any]]:
    """Run a case in a process of its own, so that the peak memory is that case's."""
    with processes(1) as pool:
        return pool.submit(rows_of, settings, case, seed).result()


@limited_threads(1)
def rows_of(settings: Settings, case: str, seed: int) -> list[dict[str, Any]]:
    """Return the rows of a case."""
    if case == RING:
        return list(on_a_ring(settings, seed))
    return [on_one_model(settings, case, seed)]


def shortened(settings: Settings, method: NegativeFineTune) -> NegativeFineTune:
    """Return the method with ``step_share`` of its steps."""
    count = math.ceil(settings.step_share * method.steps.count)
    return replace(method, steps=replace(method.steps, count=count))


def on_one_model(settings: Settings, case: str, seed: int) -> dict[str, Any]:
    """Return the scores and the cost of one method."""
    began, method = time.process_time(), METHODS[case]
    if type(method) is NegativeFineTune:
        model = LanguageModel(*facts.load(settings), TEXTS)
        params = model.start
    else:
        model = LoraModel(*facts.load(settings), TEXTS)
        params = model.init(RngTree(seed))
    cost = {}
    if method is not None:
        method, start = shortened(settings, method), time.process_time()
        done = forget(model, params, GONE, method, seed=seed)
        params = done.params
        cost = {
            "steps": method.steps.count,
            "learning_rate": method.steps.optimizer.learning_rate,
            "trainable_millions": done.cost.trainable_parameters / 1e6,
            "optimizer_mb": 4 * done.cost.optimizer_floats / 1e6,
            "cpu_s": time.process_time() - start,
        }
    cost["peak_gb"] = peak_gb()
    known = facts.count_known(settings, model, params, GROUPS)
    return {**known, **cost, "total_cpu_s": time.process_time() - began}


def on_a_ring(settings: Settings, seed: int) -> Iterator[dict[str, Any]]:
    """Yield the forgotten facts that peers 0 and 2 know, before and per ``reentry``."""
    began = time.process_time()
    model = LoraModel(*facts.load(settings), TEXTS)
    peers = peers_of(model, [range(5), range(5, 9), range(9, 13), range(13, 16)])
    local = LocalSteps(batch_size=4, learning_rate=1e-4, optimizer="adamw")
    config = SimulationConfig(rounds=1, local=local, seed=seed)
    run = simulate("ring", peers, model, config)
    method = shortened(settings, Lune(steps=facts.adamw(12, 4e-4)))
    for reentry in (None, "requester", "pinned", "delta"):
        params, start = run.state.params, time.process_time()
        if reentry is not None:
            protocol = AtPeer(method=method, reentry=reentry, gossip_rounds=1)
            outcome = unlearn(run, ForgetRequest.samples(0, GONE), protocol)
            params = personalized_params(outcome.state.params, outcome.personal)
        seconds = time.process_time() - start
        known: dict[str, int] = {}
        for peer in (0, 2):
            asked = {f"known_at_peer_{peer}": facts.FORGET}
            known |= facts.count_known(settings, model, params[peer], asked)
        yield {
            "reentry": reentry or "before",
            **known,
            "cpu_s": seconds if reentry else None,
            "peak_gb": peak_gb(),
            "total_cpu_s": time.process_time() - began,
        }
        began = time.process_time()


def peak_gb() -> float:
    """Return the peak resident memory of this process; NaN except on Linux."""
    status = Path("/proc/self/status")  # getrusage would include the parent's peak
    found = status.exists() and re.search(r"VmHWM:\s*(\d+)", status.read_text())
    return int(found[1]) * 1024 / 1e9 if found else math.nan


if __name__ == "__main__":
    main()
