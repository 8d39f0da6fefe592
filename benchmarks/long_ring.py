"""Error and simulated time of unlearning for a regression on a long ring.

Each of the 42 patients of Parkinsons Telemonitoring is a peer, and the fourth one
withdraws. All settings are the defaults. It prints the rows of the table in
``experiments/results.md``, with one figure per seed. Needs ``DFL_UNLEARN_DATA``.

    python benchmarks/long_ring.py
"""

from long_graphs import patients

import dfl_unlearn as dfl

SEEDS = 0, 1, 2
REQUEST = dfl.ForgetRequest.whole_peer(3)
PROTOCOLS = {
    "retrain": "retrain",
    "fast-retrain": "fast-retrain",
    'FastRetrain(solver="summed")': dfl.FastRetrain(solver="summed"),
    'FastRetrain(solver="token")': dfl.FastRetrain(solver="token"),
    "rr-du": "rr-du",
    "newton-fisher": "newton-fisher",
}


def squared_error(outcome):
    return dfl.evaluate(outcome, "test-mse", "after").rows[0]["value"]


def main():
    data = patients()
    runs = [dfl.simulate("ring", data, "mlp", seed=seed) for seed in SEEDS]
    for name, protocol in PROTOCOLS.items():
        outcomes = [dfl.unlearn(run, REQUEST, protocol) for run in runs]
        errors = ", ".join(f"{squared_error(each):.0f}" for each in outcomes)
        times = ", ".join(f"{each.cost.simulated_seconds:.1f}" for each in outcomes)
        print(f"| `{name}` | {errors} | {times} |", flush=True)


if __name__ == "__main__":
    main()
