"""
A custom topology
=================

Train on any connected NetworkX graph or graph file. Node names become peer names, and
figures can use your own layout.
"""

import networkx as nx

from dfl_unlearn import ForgetRequest, PeerData, load_topology, plot, simulate, unlearn

graph = nx.florentine_families_graph()  # or nx.barabasi_albert_graph(30, 2, seed=0)
data = PeerData.load("digits", peers=len(graph))
run = simulate(graph, data, "logistic", rounds=100)
print(run)

# %%
# You can refer to a peer by its name or by its index.

outcome = unlearn(run, ForgetRequest.whole_peer("Medici"), "newton-fisher")
print(outcome)

positions = nx.kamada_kawai_layout(graph)
figure = plot(run, "topology", peer="Medici", rounds=[2], positions=positions)
figure.save("families.png")

# %%
# ``load_topology`` reads a file or generates a graph, which you can pass to
# ``simulate``. :doc:`/docs/inputs` lists the file formats.

nx.write_graphml(graph, "families.graphml")
for network in (
    load_topology("families.graphml"),
    load_topology("barabasi-albert", n=30, m=2, seed=0),
):
    print(f"{network.n} peers, spectral gap {network.spectral_gap:.3f}")
