"""CPU time of 20 full-batch rounds of GAT on CiteSeer, divided among 2 or 16 peers.

    DFL_UNLEARN_DATA=... python benchmarks/graph_peers.py

With the kernel ``loop`` every peer computes the whole graph, and with ``subgraph`` only
its own part.
"""

import time

from dfl_unlearn import LocalSteps, SimulationConfig, simulate
from dfl_unlearn.graph import load_graph, partition_graph, peers_of


def seconds(graph, peers, kernel):
    """Return the CPU time of one training."""
    data, model = peers_of(partition_graph(graph, peers), "gat")
    config = SimulationConfig.plain(
        rounds=20, evaluate_every=20, local=LocalSteps(batch_size=None), kernel=kernel
    )
    began = time.process_time()
    simulate("complete", data, model, config)
    return time.process_time() - began


def main():
    """Print both kernels' times and ratios."""
    graph = load_graph("citeseer")
    seconds(graph, 2, "subgraph")  # loads the libraries
    for kernel in ("loop", "subgraph"):
        few, many = (seconds(graph, peers, kernel) for peers in (2, 16))
        print(f"{kernel}: {few:.2f} s and {many:.2f} s, ratio {many / few:.1f}")


if __name__ == "__main__":
    main()
