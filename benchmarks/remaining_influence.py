"""The influence that our protocols leave on MNIST, and the cost of measuring it.

    DFL_UNLEARN_DATA=... python benchmarks/remaining_influence.py
    python benchmarks/remaining_influence.py --data digits --peers 8 --seeds 0

The setting is the README's: 32 non-IID peers on a 4-regular graph hold all images, and
one of them forgets those with a backdoor. Some baselines are measured too. The cost is
the CPU time of both metrics for all protocols, divided by that of one ``simulate`` and
one ``unlearn`` per protocol.
"""

import argparse
import sys
import time
from pathlib import Path
from typing import Any

import pandas as pd

from dfl_unlearn import simulate, unlearn
from dfl_unlearn.evaluation.evaluate_outcome import evaluate_outcomes
from dfl_unlearn.evaluation.refutation import TWIN_METRICS

sys.path.append(str(Path(__file__).parents[1] / "experiments"))
from benchmark_replicates import Scenario, scores, warm_up

EXACT = ("retrain", "fast-retrain", "short-retrain")
INEXACT = ("newton-fisher", "one-shot-newton", "rr-du")  # our other protocols
PROTOCOLS = {
    "logistic": (*EXACT, *INEXACT, "negated-update", "fine-tune"),
    "mlp": (*EXACT, *INEXACT, "dual-optim", "fine-tune"),
}
RATE_FACTORS = {"logistic": 2.0, "mlp": 4.0}  # as unlearning_benchmark.py tuned them


def measure(scenario: Scenario, seed: int) -> list[dict[str, Any]]:
    """Return a row of metrics for each protocol; print the CPU times."""
    arguments = scenario.draw(seed)
    request, names = arguments.pop("request"), PROTOCOLS[scenario.model]
    began = time.process_time()
    run = simulate(**arguments)
    outcomes = [unlearn(run, request, name) for name in names]
    unlearned = time.process_time()
    tables = evaluate_outcomes(outcomes, TWIN_METRICS)
    running, measuring = unlearned - began, time.process_time() - unlearned
    print(
        f"{scenario.model}, seed {seed}: training and protocols {running:.1f} s, "
        f"measuring {measuring:.1f} s, ratio {measuring / running:.2f}",
        flush=True,
    )
    case = {"model": scenario.model, "seed": seed}
    rows = [case | {"protocol": "(before)"} | scores(tables[0].frame, "before")]
    for name, table in zip(names, tables, strict=True):
        rows.append(case | {"protocol": name} | scores(table.frame, "after"))
    return rows


def main() -> None:
    """Print every seed's values, then their mean and range."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", default="mnist")
    parser.add_argument("--peers", type=int, default=32)
    parser.add_argument("--seeds", type=int, nargs="+", default=[600, 601, 602])
    options = parser.parse_args()
    warm_up(tuple(name for names in PROTOCOLS.values() for name in names))
    rows = []
    for model, factor in RATE_FACTORS.items():
        scenario = Scenario(
            data=options.data,
            peers=options.peers,
            rounds=None,
            model=model,
            topology="random-regular",
            request="backdoor",
            rate_factor=factor,
        )
        for seed in options.seeds:
            measured = measure(scenario, seed)
            print(pd.DataFrame(measured).to_string(index=False), flush=True)
            rows += measured
    by_protocol = pd.DataFrame(rows).groupby(["model", "protocol"], sort=False)
    summary = by_protocol[list(TWIN_METRICS)].agg(["mean", "min", "max"])
    print(summary.to_string(float_format="{:.4g}".format))


if __name__ == "__main__":
    main()
