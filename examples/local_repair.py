"""
How far must a repair reach?
============================

Define a protocol that involves only the peers near a request, and sweep its radius over
three topologies. :doc:`/docs/adding` explains the calls.
"""

from dataclasses import dataclass

import torch
from torch.nn.functional import cross_entropy

import dfl_unlearn as dfl


@dataclass(frozen=True, kw_only=True)
class LocalRepair:
    """Ascend on the forget set, then train the peers around its owners."""

    hops: int = 2
    rate: float = 0.1
    rounds: int = 20

    def unlearn(self, run, request, rng):
        peers = dfl.ProtocolContext(self, run, request)
        for owner in request.peers:
            with peers.local(owner) as local:  # plain PyTorch: a module and batches
                optimizer = torch.optim.SGD(local.module.parameters(), lr=self.rate)
                for x, y in local.batches("forget"):
                    optimizer.zero_grad()
                    (-cross_entropy(local.module(x), y)).backward()
                    optimizer.step()
        peers.train(self.rounds, among=peers.within(self.hops))
        return peers.outcome()


# %%
# Try it once. Peer 3 has planted a backdoor, and the figure shows where it survives.

data = dfl.PeerData.load("digits", peers=16)
trigger = dfl.Trigger(size=2)
data, request = dfl.backdoored(data, peer=3, fraction=0.5, trigger=trigger, target=0)
run = dfl.simulate("ring", data, "logistic", rounds=100)
comparison = dfl.compare(run, request, [LocalRepair(), dfl.FineTune(rounds=20)])
print(comparison)
dfl.plot(comparison, "unlearning").save("repair-by-peer.png")

# %%
# Every field that varies becomes an axis. All radii share one training.

result = dfl.benchmark(
    topology=["ring", "grid", "small-world"],
    data=data,
    request=request,
    protocols=[LocalRepair(hops=hops) for hops in (0, 1, 2, 4)],
    rounds=100,
    seeds=[0, 1, 2],
    folder="runs/repair",
)
frame = result.to_frame().dropna(subset="hops")
print(frame.pivot(index="hops", columns="topology", values="attack-success").round(2))
result.plot("repair.png", "lines", axis="hops", metric="attack-success")

# %%
# The backdoor survives outside the radius. Two hops remove most of it on the ring and
# in the small world, but not much more than half of it on the grid.
