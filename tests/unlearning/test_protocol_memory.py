"""The memory check before a protocol accepts any field of a user's protocol."""

from dataclasses import dataclass

import numpy as np
import pytest
from networks import blobs

from dfl_unlearn import ForgetRequest, ProtocolContext, simulate, unlearn


@dataclass(frozen=True, kw_only=True)
class Staged:
    rounds: object

    def unlearn(self, run, request, rng):
        peers = ProtocolContext(self, run, request, rng)
        for rounds in self.rounds:
            peers.train(int(rounds))
        return peers.outcome()


@pytest.mark.parametrize("rounds", [np.array([1, 2]), (1, 2)])
def test_rounds_may_be_an_array(rounds):
    run = simulate("path", blobs([12, 7, 9]), "logistic", rounds=2)
    outcome = unlearn(run, ForgetRequest.samples(0, [0]), Staged(rounds=rounds))
    assert outcome.state.round == 5
