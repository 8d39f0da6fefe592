"""Training step of graph neural networks: sparse features against PyTorch Geometric.

Both take full-batch Adam steps on the same graph from the same parameters, with the
usual dropout, alternating in one process and thread. tests/graph/test_graph_models.py
checks that they compute the same values. Needs the extra ``graph``.

    python benchmarks/graph_networks.py                       # Cora, from local files
    python benchmarks/graph_networks.py --graph karate
"""

import argparse
import os
import statistics
import time

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np
import torch
from tables import write_table
from torch.nn import functional as F
from torch_geometric import nn as geometric

from dfl_unlearn.graph.datasets import load_graph
from dfl_unlearn.graph.networks.models import Gat, Gcn, GraphModel
from dfl_unlearn.models.modules.explicit_generator_dropout import dropout_enabled
from dfl_unlearn.rng import RngTree

BACKBONES = {"gcn": Gcn(), "gat": Gat()}


class Theirs(torch.nn.Module):
    """The same two layers in PyTorch Geometric."""

    def __init__(self, backbone, features, classes):
        super().__init__()
        if backbone == "gcn":
            self.conv1 = geometric.GCNConv(features, 64, cached=True)
            self.conv2 = geometric.GCNConv(64, classes, cached=True)
            self.activation, self.rates = torch.relu, (0.0, 0.5)
        else:
            self.conv1 = geometric.GATConv(features, 8, heads=8, dropout=0.6)
            self.conv2 = geometric.GATConv(64, classes, concat=False, dropout=0.6)
            self.activation, self.rates = F.elu, (0.6, 0.6)

    def forward(self, x, edges):
        before, between = self.rates
        hidden = self.conv1(F.dropout(x, before) if before else x, edges)
        return self.conv2(F.dropout(self.activation(hidden), between), edges)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--graph", default="cora")
    parser.add_argument("--steps", type=int, default=20)
    args = parser.parse_args()
    graph = load_graph(args.graph)
    x = torch.from_numpy(graph.x.toarray())
    u, v = torch.from_numpy(graph.edges.T.copy())
    edges = torch.stack([torch.cat([u, v]), torch.cat([v, u])])
    chosen, labels = torch.from_numpy(graph.train), torch.from_numpy(graph.y)
    rows = []
    for name, backbone in BACKBONES.items():
        model = GraphModel(backbone, graph, l2=0.0)
        flat = model.init(RngTree(0)).requires_grad_()
        net = Theirs(name, graph.num_features, graph.num_classes)
        net.load_state_dict(model.state_dict(flat.detach().clone()))
        batch = model.nodes(graph.train)
        draws = torch.Generator().manual_seed(0)

        def ours(model=model, flat=flat, batch=batch, draws=draws):
            with dropout_enabled(draws):
                return model.loss(flat, batch)

        sides = {
            "ours": (torch.optim.Adam([flat], lr=0.01), ours),
            "theirs": (
                torch.optim.Adam(net.parameters(), lr=0.01),
                lambda net=net: F.cross_entropy(net(x, edges)[chosen], labels[chosen]),
            ),
        }
        seconds = {side: [] for side in sides}
        for _ in range(args.steps):
            for side, (optimizer, loss) in sides.items():
                began = time.perf_counter()
                optimizer.zero_grad()
                loss().backward()
                optimizer.step()
                seconds[side].append(time.perf_counter() - began)
        mine, theirs = (statistics.median(each) for each in seconds.values())
        ratios = np.divide(seconds["theirs"], seconds["ours"])
        rows.append(
            {
                "graph": args.graph,
                "network": name,
                "ours_ms": 1e3 * mine,
                "pytorch_geometric_ms": 1e3 * theirs,
                "ratio": theirs / mine,
                "lowest": float(ratios.min()),
                "highest": float(ratios.max()),
            }
        )
        print(
            f"{args.graph} {name}: {1e3 * mine:.1f} ms a step, PyTorch Geometric "
            f"{1e3 * theirs:.1f} ms, ratio {theirs / mine:.1f}",
            flush=True,
        )
    write_table("graph_networks", rows)


if __name__ == "__main__":
    main()
