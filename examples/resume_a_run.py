"""
Resume a run
============

A run in a folder survives a crash, a kill or Ctrl-C. It goes on from its last
checkpoint and ends with the same bits as if nothing had happened.
"""

from tempfile import mkdtemp

from dfl_unlearn import (
    ExecutionConfig,
    PeerData,
    SimulationConfig,
    load_run,
    plot,
    resume,
    simulate,
)


class PowerCut:
    def on_round(self, info):
        if info.round == 70:
            raise RuntimeError("the power went in round 70")


data = PeerData.load("digits", peers=8, partition="dirichlet", alpha=0.5)
config = SimulationConfig(rounds=100)
folder = mkdtemp(prefix="run-", dir=".")  # any new or empty folder
try:
    simulate(
        "ring",
        data,
        "logistic",
        config,
        folder=folder,
        execution=ExecutionConfig(checkpoint_every=20),  # by default every 30 seconds
        callbacks=[PowerCut()],
    )
except RuntimeError as error:
    print(error)

# %%
# The folder is all that ``resume`` needs, or ``dfl-unlearn resume FOLDER``. Arrays and
# modules of your own are not stored: pass them again as ``data=`` and ``model=``.

resumed = resume(folder)
unbroken = simulate("ring", data, "logistic", config)
print("same bits:", resumed.digest == unbroken.digest)

# %%
# A finished run can be trained further, and opened on another day.
# :doc:`/docs/run-folder` lists its files.

resume(folder, rounds=300)
run = load_run(folder)
print(run.state.round, "rounds")
plot(run, "accuracy").save("resumed.png")
