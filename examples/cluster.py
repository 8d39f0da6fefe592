"""
Many cores or a cluster
=======================

Ray spreads the peers over worker processes, on this machine or on a cluster. The result
has the same bits as in one process.
"""

from dfl_unlearn import ExecutionConfig, PeerData, plot, simulate

data = PeerData.load("digits", peers=64)
workers = ExecutionConfig(engine="ray", workers=2)

spread = simulate("torus", data, "logistic", rounds=40, execution=workers)
alone = simulate("torus", data, "logistic", rounds=40)
print("same bits:", spread.digest == alone.digest)

grid = [divmod(peer, 8) for peer in range(64)]
plot(spread, "topology", peer=27, rounds=[4], positions=grid).save("torus.png")

# %%
# Starting Ray takes longer than this small run. ``engine="auto"`` begins in one process
# and moves to workers only where that pays; :doc:`/docs/benchmarks` has figures.
#
# Join a cluster
# --------------
# Install the same versions on all machines. Set ``RAY_AUTH_MODE=token`` and
# ``RAY_AUTH_TOKEN_PATH``, a file with a secret, both where Ray is started and where
# your script runs: a cluster that asks for no token is refused. Then name its head::
#
#     workers = ExecutionConfig(
#         engine="ray", workers=16, ray_address="HOST:6379", ray_allow_remote=True
#     )
#
# Every machine of that cluster can run code as you, so join only one that you trust.
#
# In a batch system
# -----------------
# For many small runs, give each core a run of its own. If the job meets its time limit,
# submit it again: the :doc:`sweep </docs/sweeps>` goes on where it was.
#
# .. code-block:: sh
#
#     dfl-unlearn sweep ring.toml training.rounds=100,200 --seeds 0,1,2,3 --jobs 8
