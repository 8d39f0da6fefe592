"""
Resume a run
============

A run that is stored in a folder survives a crash or Ctrl-C. It resumes from its last
checkpoint, and the result is bitwise identical to that of an uninterrupted run.
"""

from tempfile import mkdtemp

from dfl_unlearn import ExecutionConfig, PeerData, load_run, plot, resume, simulate


class PowerCut:
    def on_round(self, info):
        if info.round == 70:
            raise RuntimeError("simulated power failure in round 70")


data = PeerData.load("digits", peers=8, partition="dirichlet", alpha=0.5)
folder = mkdtemp(prefix="run-", dir=".")  # any new or empty folder
try:
    simulate(
        "ring",
        data,
        "logistic",
        rounds=100,
        folder=folder,
        execution=ExecutionConfig(checkpoint_every=20),  # by default every 30 seconds
        callbacks=[PowerCut()],
    )
except RuntimeError as error:
    print(error)

# %%
# Call ``resume``, or run ``dfl-unlearn resume FOLDER``. Custom data and modules are not
# stored in the folder, so pass them again as ``data=`` and ``model=``.

resumed = resume(folder)
unbroken = simulate("ring", data, "logistic", rounds=100)
print("bitwise identical:", resumed.digest == unbroken.digest)

# %%
# You can also extend a finished run, and load it later.
# :doc:`/docs/run-folder` lists its files.

resume(folder, rounds=300)
run = load_run(folder)
print(run.state.round, "rounds")
plot(run, "accuracy").save("resumed.png")
