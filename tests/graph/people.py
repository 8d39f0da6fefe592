"""A user's graph: unequal peers, and integer names that differ from the positions."""

import networkx as nx
import numpy as np

from dfl_unlearn import LocalSteps, SimulationConfig, simulate
from dfl_unlearn.graph import Gcn, GraphParts, from_networkx, peers_of

GCN = Gcn(hidden=5, dropout=0)
CONFIG = SimulationConfig.plain(
    rounds=6, local=LocalSteps(batch_size=None, learning_rate=0.5)
)
NAMES = [2, 7, 13, 25, 44]  # of all three peers; 7 is a test node


def people(seed=0):
    """The same 50 people for every seed, in another order."""
    rng = np.random.default_rng(0)
    values = [
        {
            "x": rng.normal(name % 3, 1, 4),
            "group": "bcd"[name % 3],
            "site": int(np.digitize(name, [22, 38])),
            "train": name % 4 != 3,
        }
        for name in range(50)
    ]
    network = nx.Graph()
    order = np.random.default_rng(seed).permutation(50).tolist()
    network.add_nodes_from((name, values[name]) for name in order)
    network.add_edges_from(nx.connected_watts_strogatz_graph(50, 4, 0.2, seed=1).edges)
    return network


def inputs(network, backbone=GCN, **options):
    graph = from_networkx(
        network, "group", features="x", **{"train": "train"} | options
    )
    parts = GraphParts(graph=graph, owner=dict(network.nodes(data="site")), peers=3)
    data, model = peers_of(parts, backbone, l2=0.01)
    return {"data": data, "model": model}


def trained(network, backbone=GCN, config=CONFIG, folder=None, **options):
    return simulate(
        "path", **inputs(network, backbone, **options), config=config, folder=folder
    )


def without(network, nodes=(), edges=()):
    rest = network.copy()
    rest.remove_edges_from(edges)
    rest.remove_nodes_from(nodes)
    return rest


def other_world(network, nodes):
    """Other features, labels and edges at these nodes."""
    other = without(network, edges=list(network.edges(nodes)))
    for name in nodes:
        other.nodes[name].update(x=np.full(4, 3.0), group="cdb"[name % 3])
        other.add_edge(name, name - 2)
    return other
