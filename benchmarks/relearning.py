"""RR-DU's default walk compared with retraining, for several models.

    python benchmarks/relearning.py               # all models, a few minutes
    python benchmarks/relearning.py head mlp

Uses digits with non-IID peers (Dirichlet 0.3) and default training; unlearns peer 7.
"""

import sys

import networkx as nx
import torch
from torch import nn

from dfl_unlearn import ForgetRequest, PeerData, RrDu, TrainedRun, simulate, unlearn
from dfl_unlearn.models.modules.initialization import use_as_global_rng
from dfl_unlearn.simulation.simulator import peer_scores

MODELS = ("logistic", "head", "mlp", "small-cnn", "own-cnn")


def trained(name: str) -> TrainedRun:
    """Train 16 peers on a ring, or 30 with a custom CNN on a Barabási-Albert graph."""
    own = name == "own-cnn"
    source = "digits-unit" if name == "head" else "digits"
    peers = 30 if own else 16
    data = PeerData.load(source, peers=peers, partition="dirichlet", alpha=0.3)
    if not own:
        return simulate("ring", data, name, seed=0)
    with use_as_global_rng(torch.Generator().manual_seed(0)):
        module = nn.Sequential(
            nn.Unflatten(1, (1, 8, 8)),
            nn.Conv2d(1, 8, 3, padding=1),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(128, 10),
        )
    return simulate(nx.barabasi_albert_graph(peers, 2, seed=0), data, module, seed=0)


def main() -> None:
    """Print test accuracy, gradients and status of every model and protocol."""
    for name in sys.argv[1:] or MODELS:
        run = trained(name)
        for protocol in ("retrain", RrDu()):
            outcome = unlearn(run, ForgetRequest.whole_peer(7), protocol)
            assert outcome.certificate is not None
            accuracy = peer_scores(run.model, outcome.state.params, run.data).mean()
            print(
                f"{name:10} {outcome.label:8} {accuracy:.1%} "
                f"{outcome.cost.gradient_evaluations:9,} gradients, "
                f"{outcome.certificate.status}",
                flush=True,
            )


if __name__ == "__main__":
    main()
