"""The seal and the second world also cover the texts that a model holds."""

from dataclasses import dataclass

import pytest
from small_language import text_peers

import dfl_unlearn as dfl
from dfl_unlearn.accounting.certificate import CLAIMED
from dfl_unlearn.errors import SensitivityUnprovenError
from tests.support.certified_by_hand import ClipAndTrain

pytestmark = pytest.mark.long

REQUEST = dfl.ForgetRequest.samples(0, [0, 1])


@pytest.fixture(scope="module")
def run():
    return dfl.simulate("path", *text_peers(), rounds=1)


def test_only_a_protocol_that_leaves_the_forgotten_texts_alone_is_certified(run):
    assert dfl.unlearn(run, REQUEST, ClipAndTrain()).certificate.status in CLAIMED
    with pytest.raises(SensitivityUnprovenError, match="on the forget set"):
        dfl.unlearn(run, REQUEST, ClipAndTrain(peeks=True))


def test_undeclared_texts_reach_only_the_rounds_of_training(run):
    seen = []

    @dataclass(frozen=True)
    class Train:
        reads = frozenset({"models", "rounds"})

        def unlearn(self, run, request, rng):
            peers = dfl.ProtocolContext(self, run, request)
            seen.extend([*run.model.texts, *peers.run.model.texts])
            peers.train(1)
            return peers.outcome()

    found = dfl.unlearn(run, REQUEST, Train()).state.params
    assert found.equal(dfl.unlearn(run, REQUEST, dfl.FineTune(rounds=1)).state.params)
    trained = run.model.texts_of(run.data.store)
    assert seen
    assert [text for text in seen if text in trained] == []
