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
# and switches to workers only if that is faster (see :doc:`/docs/benchmarks`).
#
# Join a cluster
# --------------
# Install the same versions on all machines. The cluster must use token authentication:
# set ``RAY_AUTH_MODE=token`` and ``RAY_AUTH_TOKEN_PATH`` (a file with a secret) both
# where Ray starts and where your script runs. Then give the head node's address::
#
#     workers = ExecutionConfig(
#         engine="ray", workers=16, ray_address="HOST:6379", ray_allow_remote=True
#     )
#
# Every machine of that cluster can run code as you, so join only one that you trust.
#
# In a batch system
# -----------------
# For many small runs, use one core per run. If the job reaches its time limit, submit
# it again and the :doc:`sweep </docs/sweeps>` resumes.
#
# .. code-block:: sh
#
#     dfl-unlearn sweep ring.toml training.rounds=100,200 --seeds 0,1,2,3 --jobs 8
