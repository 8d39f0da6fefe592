"""
A custom protocol
=================

A protocol is a frozen dataclass with an ``unlearn`` method. This one shrinks every
peer's model towards zero, then continues training on the retain set.
"""

from dataclasses import dataclass

from dfl_unlearn import (
    Cost,
    Outcome,
    PeerData,
    PeerState,
    Trigger,
    backdoored,
    compare,
    continue_training,
    protocols,
    simulate,
)


@protocols.register("shrink")
@dataclass(frozen=True, kw_only=True)
class Shrink:
    """Scale all parameters down, then train on the retain set."""

    keep: float = 0.1
    rounds: int = 30

    def unlearn(self, run, request, rng):
        shrunk = PeerState(params=self.keep * run.state.params, round=run.state.round)
        kept = run.data.without(request)
        state, gradients = continue_training(run, kept, shrunk, self.rounds)

        share = kept.retained / kept.retained.sum()
        transport = run.transport()  # counts what peers compute and send
        for _ in range(self.rounds):
            transport.work(gradients / self.rounds * share)
            transport.exchange("recovery", state.params[0].nbytes)
        return Outcome(
            run=run,
            request=request,
            protocol=self,
            state=state,
            certificate=None,  # no guarantee
            cost=Cost(rounds=self.rounds, sample_gradients=gradients),
            ledger=run.ledger,
            messages=transport.log,
        )


# %%
# Compare it with built-in protocols at removing a backdoor.

data = PeerData.load("digits", peers=8)
data, request = backdoored(
    data, peer=3, fraction=0.5, trigger=Trigger(size=2), target=0
)
run = simulate("ring", data, "logistic", rounds=200)

comparison = compare(run, request, ["shrink", "fine-tune", "newton-fisher"])
print(comparison)
comparison.plot("shrink.png", size="column")

# %%
# :doc:`/docs/adding` explains how to add noise, issue a certificate, register the
# protocol for the command line and run the contract tests on it.
