"""A user's certified protocol that works on any model, with an optional mistake."""

from dataclasses import dataclass

import dfl_unlearn as dfl


@dataclass(frozen=True)
class ClipAndTrain:
    """Release one clipped model and train; ``peeks`` adds the forget set's loss."""

    peeks: bool = False

    @property
    def supports(self):
        reads = {"models", "rounds", *["samples"] * self.peeks}
        return dfl.ProtocolSupport(
            reads=reads, serves_graphs=True, after_any_steps=True
        )

    def unlearn(self, run, request, rng):
        peers = dfl.ProtocolContext(self, run, request)
        claim = peers.certify(
            epsilon=8, delta=1e-5, sensitivity=0.101, reference="0", proof="clipped"
        )
        model = peers.release(0.1 * peers.models[0] / peers.models[0].norm(), claim)
        if self.peeks:
            forgotten = run.data.store.take(request.mask(run.data).nonzero()[0])
            model = model * run.model.loss(model, forgotten)
        peers.adopt(model)
        peers.train(1)
        return peers.outcome()
