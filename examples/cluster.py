"""
Multiple cores or a cluster
===========================

Ray distributes the peers over worker processes, on one machine or on a cluster. The
result is bitwise identical to that of a single process.
"""

from dfl_unlearn import ExecutionConfig, PeerData, plot, simulate

data = PeerData.load("digits", peers=64)
workers = ExecutionConfig(engine="ray", workers=2)

spread = simulate("torus", data, "logistic", rounds=40, execution=workers)
alone = simulate("torus", data, "logistic", rounds=40)
print("bitwise identical:", spread.digest == alone.digest)

grid = [divmod(peer, 8) for peer in range(64)]
plot(spread, "topology", peer=27, rounds=[4], positions=grid).save("torus.png")

# %%
# Starting Ray takes longer than this small run. ``engine="auto"`` starts in one process
# and switches to workers only if that is faster (see :doc:`/benchmarks/measurements`).
# :doc:`/docs/running` has the commands for Slurm and for a Ray cluster.
