"""
Unlearn nodes of a graph
========================

Three peers hold parts of one graph and train a GNN by gossip. One of them withdraws
two mislabelled nodes with their edges, features and labels.
"""

from dataclasses import replace

import numpy as np

from dfl_unlearn import ForgetRequest, LocalSteps, SimulationConfig, compare, simulate
from dfl_unlearn.graph import Gcn, load_graph, partition_graph, peers_of

parts = partition_graph(load_graph("karate"), peers=3)
nodes = np.flatnonzero((parts.owner == 1) & parts.graph.train)[:2]
labels = parts.graph.y.copy()
labels[nodes] = 1 - labels[nodes]
parts = replace(parts, graph=replace(parts.graph, y=labels))

data, model = peers_of(parts, Gcn(hidden=16))
local = LocalSteps(batch_size=None, learning_rate=0.5, momentum=0.9)
run = simulate("ring", data, model, SimulationConfig(rounds=40, local=local))

# %%
# Nodes keep their indices in the whole graph. The column ``verdict`` compares the
# owner's model with five networks that never had these nodes.

request = ForgetRequest.graph(peer=1, nodes=nodes)
result = compare(run, request, ["retrain", "graph-editor", "gnn-delete", "idea"])
print(result)
result.plot("protocols.png")
result.write_report("report.html")

# %%
# Training continues on the graph without them.

after = result["retrain"].as_run().train(5)
print(after)
