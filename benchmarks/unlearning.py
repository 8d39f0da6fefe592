"""Cost of unlearning relative to retraining: time, gradients and bytes.

Peers on a random 4-regular graph, with 200 samples each, train softmax regression or an
MLP for ``--rounds`` rounds of one batch of 32. One peer then unlearns a fifth of its
samples. All ratios are relative to ``retrain`` on the same run.

With the Fisher diagonal, softmax regression does not come within the usual public bound
of the exact minimizer, and 1,000 peers end farther from it than the walk's bound
allows. The bounds are therefore larger here, which changes the noise but not the cost.
Walks on the MLP use the published noise, since no bound is proven for them.

    python benchmarks/unlearning.py                 # half an hour with 1,000 peers
    python benchmarks/unlearning.py --peers 16
"""

import argparse
import os
from dataclasses import replace

os.environ.setdefault("OMP_NUM_THREADS", "1")

from engine import BATCH, make_data
from tables import write_table

from dfl_unlearn import (
    ForgetRequest,
    NewtonFisher,
    RrDu,
    SimulationConfig,
    load_topology,
    simulate,
    unlearn,
)
from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.engine.record.plan import RecordPlan
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.unlearning.protocols.retrain import Retrain

PROTOCOLS = {
    "logistic": {
        "newton-fisher, conjugate gradients": NewtonFisher(solver="newton"),
        "newton-fisher, Fisher diagonal": NewtonFisher(
            curvature="diag_fisher", residual_cap=1.0
        ),
        "rr-du": RrDu(residual_cap=10.0),
    },
    "mlp": {
        "newton-fisher, conjugate gradients": NewtonFisher(damping=0.1),
        "newton-fisher, Fisher diagonal": NewtonFisher(
            curvature="diag_fisher", damping=0.1
        ),
        "rr-du": replace(RrDu.preset("lamri2026"), residual_cap=1.0),
    },
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--peers", default="16,100,1000")
    parser.add_argument("--rounds", type=int, default=1000)
    parser.add_argument("--models", default=",".join(PROTOCOLS))
    args = parser.parse_args()
    rows = []
    titles = f"{'time':>8}{'gradients':>11}{'bytes':>8}"
    print(f"{'model':9}{'peers':>6}  {'protocol':36}{titles}")
    for peers in map(int, args.peers.split(",")):
        data = make_data(peers)
        topology = load_topology("random-regular", n=peers, degree=4)
        request = ForgetRequest.samples(peer=3, fraction=0.2)
        for model in args.models.split(","):
            protocols = PROTOCOLS[model]
            config = SimulationConfig(
                rounds=args.rounds,
                evaluate_every=0,
                local=LocalSteps(batch_size=BATCH, learning_rate=0.01),
                record=RecordPlan.for_protocols(*protocols.values()),
            )
            run = simulate(topology, data, model, config)
            retrain_cost = unlearn(run, request, Retrain()).cost
            for name, protocol in protocols.items():
                try:
                    outcome = unlearn(run, request, protocol)
                except DflUnlearnError as reason:
                    print(f"{model:9}{peers:6d}  {name}: not run, {reason}")
                    continue
                cost, claim = outcome.cost, outcome.certificate
                row = {
                    "model": model,
                    "peers": peers,
                    "protocol": name,
                    "seconds": cost.wall_seconds,
                    "time": cost.wall_seconds / retrain_cost.wall_seconds,
                    "gradients": cost.gradient_evaluations
                    / retrain_cost.gradient_evaluations,
                    "bytes": cost.payload_bytes / retrain_cost.payload_bytes,
                    "claim": "none" if claim is None else claim.status,
                }
                rows.append(row)
                print(
                    f"{model:9}{peers:6d}  {name:36}{row['time']:8.3f}"
                    f"{row['gradients']:11.3f}{row['bytes']:8.3f}  {row['claim']}",
                    flush=True,
                )
    write_table("unlearning", rows)


if __name__ == "__main__":
    main()
