"""Protocols as users write them: on the context, and without declared ``reads``."""

from dataclasses import dataclass

import torch
from torch.nn.functional import cross_entropy, mse_loss

from dfl_unlearn import ProtocolContext, protocols


def loss_of(outputs, labels):
    if labels.is_floating_point():
        return mse_loss(outputs, labels.reshape(outputs.shape))
    return cross_entropy(outputs, labels)


@dataclass(frozen=True, kw_only=True)
class JustTrain:
    rounds: int = 2

    def unlearn(self, run, request, rng):
        peers = ProtocolContext(self, run, request)
        peers.train(self.rounds)
        return peers.outcome()


@dataclass(frozen=True, kw_only=True)
class AscendAndGossip:
    cycles: int = 2
    rate: float = 0.05
    rounds: int = 1

    def unlearn(self, run, request, rng):
        peers = ProtocolContext(self, run, request)
        for _ in range(self.cycles):
            for owner in request.peers:
                with peers.local(owner) as local:
                    optimizer = torch.optim.SGD(local.module.parameters(), lr=self.rate)
                    for x, y in local.batches("forget"):
                        optimizer.zero_grad()
                        (-loss_of(local.module(x), y)).backward()
                        optimizer.step()
            peers.train(self.rounds)
        return peers.outcome()


@dataclass(frozen=True, kw_only=True)
class ClipAndTrain:
    rounds: int = 1
    proof: str = "clipped"

    def unlearn(self, run, request, rng):
        peers = ProtocolContext(self, run, request)
        mean = peers.sum(peers.models.double()) / len(peers.members)
        certificate = peers.certify(
            epsilon=1.0, delta=1e-5, sensitivity=1.001, reference="0", proof=self.proof
        )
        noised = peers.release(mean / max(1.0, float(mean.norm())), certificate)
        peers.recover(peers.broadcast(request.requester, noised), self.rounds)
        return peers.outcome()


@dataclass(frozen=True, kw_only=True)
class RepairNearby:
    hops: int = 1
    rounds: int = 2

    def unlearn(self, run, request, rng):
        peers = ProtocolContext(self, run, request)
        ball, models = peers.within(self.hops), peers.models
        for peer, heard in peers.exchange(models, among=ball).items():
            models[peer] = torch.stack([models[peer], *heard.values()]).mean(0)
        peers.adopt(models)
        peers.train(self.rounds, among=ball)
        return peers.outcome()


CUSTOM = {
    "repair-nearby": RepairNearby,
    "only-train": JustTrain,
    "ascend-then-gossip": AscendAndGossip,
    "clip-and-train": ClipAndTrain,
}


def register(monkeypatch, entries=CUSTOM):
    """Register protocols until the end of a test."""
    protocols.names()
    for name, kind in entries.items():
        monkeypatch.setitem(protocols._entries, name, kind)
    monkeypatch.setattr(protocols, "_names", {})
