"""
A table and a figure for a paper
================================

Compare a protocol of your own with built-in ones, on two topologies and three seeds,
and write the table in LaTeX. The protocol is that of :doc:`own_protocol`.
"""

from dataclasses import dataclass

import dfl_unlearn as dfl


@dataclass(frozen=True)
class Shrink:
    """Scale all parameters down, then train on the retain set."""

    keep: float = 0.1
    rounds: int = 10

    def unlearn(self, run, request, rng):
        peers = dfl.ProtocolContext(self, run, request)
        peers.adopt(self.keep * peers.models)
        peers.train(self.rounds)
        return peers.outcome()


# %%
# Peer 3 plants a backdoor, and every protocol removes the poisoned samples.

data = dfl.PeerData.load("digits", peers=6)
trigger = dfl.Trigger(size=2)
data, request = dfl.backdoored(data, peer=3, fraction=0.5, trigger=trigger, target=0)
result = dfl.benchmark(
    topology=["ring", "server"],
    data=data,
    request=request,
    protocols=[Shrink(), "newton-fisher", "fine-tune", "retrain"],
    seeds=[0, 1, 2],
    folder="runs/backdoor",
)
result.to_latex("table.tex", document=True)

# %%
# ``pdflatex table.tex`` compiles it. Without ``document``, the file holds only the
# ``tabular``, for ``\input`` in a paper that loads ``booktabs``. Running the script
# again computes only what you added, and the protocols whose code you edited. Other
# hyperparameters need another folder, or a further entry (:doc:`/docs/sweeps`).

print(result)
result.plot("comparison.png")

# %%
# A sweep varies any setting, here the topology and ε. Each peer has only a few classes,
# and the peers train for 20 more rounds after the noisy correction.

sweep = dfl.Sweep(
    base={
        "topology": {"use": "ring", "n": 16},
        "data": {"use": "digits", "partition": {"use": "dirichlet", "alpha": 0.1}},
        "forget": dfl.ForgetRequest.samples(peer=3, fraction=0.2),
        "unlearning": [{"use": "newton-fisher", "recovery_rounds": 20}],
        "evaluation": {"metrics": ["test-accuracy"]},
    },
    axes={
        "topology.use": ["ring", "complete"],
        "unlearning.0.epsilon": [0.001, 0.003, 0.01, 0.1],
    },
    seeds=(0, 1, 2),
)
dfl.run_sweep(sweep, "runs/epsilons")
assert not dfl.failed_cases("runs/epsilons")

results = dfl.SweepView.open("runs/epsilons")
print(results)

# %%
# A smaller ε needs more noise, which 20 rounds cannot repair. At ε = 0.1, the ring
# beats retraining, because the correction gave its peers a common model. The figure
# has the width of a column.

figure = dfl.plot(
    results, "privacy-utility", overlay="topology", size="column", font="serif"
)
figure.save("privacy.pdf")
figure.save("privacy.png")
