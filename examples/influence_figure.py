"""
How far a peer's data got
=========================

Find the round in which one peer's data had reached everybody, and draw its way through
a Barabási–Albert network of 30 peers.
"""

import networkx as nx

from dfl_unlearn import PeerData, animate, influence, plot, simulate

graph = nx.barabasi_albert_graph(30, 2, seed=0)
run = simulate(graph, PeerData.load("digits", peers=30), "logistic", rounds=50)

reach = influence(run, 7).reach()
print(reach)
print(reach.everybody, reach.tenth, reach.half)

# %%
# :doc:`/docs/concepts/influence` explains the three rounds. Any peer can be the source
# of a figure; :doc:`/docs/figures` lists them all.

positions = nx.kamada_kawai_layout(graph)
plot(run, "topology", peer=7, positions=positions, size="page").save("network.png")

# %%
# For one column of a paper, with the numbers behind it:

figure = plot(run, "influence-heatmap", peer=7, size="column")
figure.save("heatmap.png")
figure.save("heatmap.pdf")
print(figure.frame().head())

# %%
# For a talk; ``spread.mp4`` would be a video.

animate(run, "spread.gif", peer=7, positions=positions, frames=10)
