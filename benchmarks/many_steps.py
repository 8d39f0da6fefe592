"""Time to account for 10,000 identical private training steps at all default orders.

Compares this package with Opacus's accountant, which is called once per step as usual.

    python benchmarks/many_steps.py
"""

import time
import warnings

from tables import write_table

from dfl_unlearn.accounting.mechanisms import SampledGaussianMechanism
from dfl_unlearn.accounting.rdp import rdp_curve_of

STEPS, RATE, NOISE, DELTA = 10_000, 0.01, 1.1, 1e-5


def ours() -> float:
    steps = SampledGaussianMechanism(
        rate=RATE, noise_multiplier=NOISE, steps=STEPS, adjacency="add_remove"
    )
    return rdp_curve_of(steps).to_epsilon(DELTA).epsilon


def theirs() -> float:
    from opacus.accountants import RDPAccountant

    accountant = RDPAccountant()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        for _ in range(STEPS):
            accountant.step(noise_multiplier=NOISE, sample_rate=RATE)
        return float(accountant.get_epsilon(DELTA))


def main() -> None:
    rows = []
    for name, account in (("this package", ours), ("opacus", theirs)):
        account()  # warm-up: loads libraries but caches no result
        taken = []
        for _ in range(5):
            began = time.perf_counter()
            epsilon = account()
            taken.append(time.perf_counter() - began)
        rows.append({"accountant": name, "seconds": min(taken), "epsilon": epsilon})
    first, second = (float(row["seconds"]) for row in rows)
    print(
        f"{STEPS} steps: {first:.4f} s, epsilon {rows[0]['epsilon']:.4f}; opacus "
        f"{second:.4f} s, epsilon {rows[1]['epsilon']:.4f}; "
        f"ratio {second / first:.1f}"
    )
    write_table("many_steps", rows)


if __name__ == "__main__":
    main()
