"""Time of fifty consecutive certified requests with 100 peers.

Softmax regression on digits. Five requesters each delete ten samples, one at a time.
Each request is applied to the previous outcome and has its own account in the ledger.
Prints the time, and the largest epsilon among each requester's requests next to the
exact value for that Gaussian release. It is not a joint guarantee for all ten samples.

    python benchmarks/many_requests.py
"""

import argparse
import os
import time

os.environ.setdefault("OMP_NUM_THREADS", "1")

from tables import write_table

from dfl_unlearn import (
    ForgetRequest,
    NewtonFisher,
    PeerData,
    SimulationConfig,
    load_topology,
    simulate,
    unlearn,
)
from dfl_unlearn.accounting.gaussian import gaussian_epsilon

EPSILON, DELTA, OWNERS = 1.0, 1e-5, 5


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--requests", type=int, default=50)
    args = parser.parse_args()
    data = PeerData.load("digits", peers=100, seed=0)
    topology = load_topology("random-regular", n=100, degree=4)
    began = time.perf_counter()
    run = simulate(
        topology, data, "logistic", SimulationConfig.plain(rounds=200, seed=0)
    )
    trained = time.perf_counter()
    requests = [
        ForgetRequest.samples(peer=20 * (k % OWNERS), indices=[k // OWNERS])
        for k in range(args.requests)
    ]
    shifts: dict[str, list[float]] = {}
    for request in requests:
        outcome = unlearn(run, request, NewtonFisher(epsilon=EPSILON, delta=DELTA))
        claim = outcome.certificate
        assert claim is not None
        assert claim.status == "certified", claim
        shifts.setdefault(f"peer:{request.requester}", []).append(
            claim.sensitivity / claim.noise_std
        )
        run = outcome.as_run()
    seconds = time.perf_counter() - trained
    print(
        f"trained in {trained - began:.1f} s; {len(requests)} requests in "
        f"{seconds:.1f} s, all certified"
    )
    wrong = 0
    for owner, mus in shifts.items():
        found = run.ledger.epsilon(owner, "peer:7", DELTA)
        exact = gaussian_epsilon(max(mus), DELTA)
        wrong += not exact * (1 - 1e-9) <= found <= exact * (1 + 1e-6)
        print(f"{owner}: epsilon per request {found:.6f}, exact {exact:.6f}")
    write_table("requests", [{"requests": len(requests), "seconds": seconds}])
    return 1 if wrong else 0


if __name__ == "__main__":
    raise SystemExit(main())
