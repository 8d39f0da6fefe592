"""A user's protocols for the generated histories, some of them with a mistake."""

from dataclasses import dataclass

import torch

import dfl_unlearn as dfl

VARIABLES = {"radius": 1.0}
"""What a script keeps outside its protocol."""
MISTAKES = ("none", "one peer", "update", "teacher", "forget set")


def released(peers):
    """Return the clipped mean of the models, with noise."""
    mean, radius = peers.models.double().mean(0), VARIABLES["radius"]
    claim = peers.certify(
        epsilon=4, delta=1e-5, sensitivity=1.001, reference="0", proof="it is clipped"
    )
    return peers.release(mean * radius / max(1e-9, float(mean.norm())), claim)


@dataclass(frozen=True)
class ClipAndNoise:
    """Adopt the released mean, and train."""

    supports = dfl.ProtocolSupport(reads={"models", "rounds"})

    def unlearn(self, run, request, rng):
        peers = dfl.ProtocolContext(self, run, request)
        peers.adopt(released(peers))
        peers.train(1)
        return peers.outcome()


@dataclass(frozen=True)
class FixedRelease:
    """Go on from a noised value that is the same in both worlds."""

    mistake: str

    def unlearn(self, run, request, rng):
        peers = dfl.ProtocolContext(self, run, request)
        old = peers.models
        noised = torch.linspace(-1, 1, len(released(peers))).to(old)
        models = noised.expand_as(old).clone()
        if self.mistake == "one peer":
            models[1:] = old[1:]
        elif self.mistake == "update":
            models += old * torch.arange(1, len(old) + 1)[:, None]
        elif self.mistake == "teacher":
            models += (old - models).tanh() / 2
        elif self.mistake == "forget set":
            models += total(run.data.store, request.mask(run.data))
        peers.adopt(models)
        for peer, heard in peers.exchange(models).items():
            models[peer] += sum(x - models[peer] for x in heard.values()) / 4
        peers.adopt(models)
        return peers.outcome()


@dataclass(frozen=True)
class SendsSamples:
    """Replace the models by a sum of the samples, which it does not declare."""

    supports = dfl.ProtocolSupport(reads={"models", "rounds"})

    def unlearn(self, run, request, rng):
        peers = dfl.ProtocolContext(self, run, request)
        found = total(peers.retain.store, peers.retain.keep)
        peers.adopt(torch.full_like(peers.models, found))
        return peers.outcome()


def total(store, rows):
    return float(store.inputs[rows].sum() + store.labels[rows].sum())
