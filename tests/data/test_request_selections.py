"""Requests for several whole peers, each peer in turn and the poisoned samples."""

from dataclasses import replace

import numpy as np
import pytest

from dfl_unlearn import ForgetRequest, PeerData, Trigger, backdoored, load_topology
from dfl_unlearn.errors import InvalidForgetSetError
from dfl_unlearn.experiment import read_experiment, resolved_requests, to_config

PLANT = {"trigger": Trigger(size=2), "target": 0}


@pytest.fixture(scope="module")
def data():
    return PeerData.load("digits", peers=4)


def test_several_whole_peers_are_all_their_samples(data):
    data = replace(data, peer_names=tuple("abcd"))
    request = ForgetRequest.whole_peers(["d", 1])
    assert (request.mask(data) == np.isin(data.owner, [1, 3])).all()
    assert ForgetRequest.whole_peers([2]) == ForgetRequest.whole_peer(2)
    with pytest.raises(InvalidForgetSetError, match="forgotten already"):
        request.resolve(data.without(ForgetRequest.whole_peer(3)))


@pytest.mark.parametrize("peers", [[], [1, 1], 3, "ab"])
def test_whole_peers_needs_a_list_of_different_peers(peers):
    with pytest.raises(InvalidForgetSetError, match="list of different peers"):
        ForgetRequest.whole_peers(peers)


def test_the_poisoned_samples_are_those_of_every_planting(data):
    once, first = backdoored(data, **PLANT, fraction=0.2, peer=2)
    assert ForgetRequest.poisoned().resolve(once) == first
    twice, second = backdoored(once, **PLANT, fraction=0.1, peer=0)
    found = ForgetRequest.poisoned().mask(twice)
    assert (found == first.mask(twice) | second.mask(twice)).all()
    with pytest.raises(InvalidForgetSetError, match="got none"):
        ForgetRequest.poisoned().resolve(once.without(first))


def test_each_peer_is_not_one_forget_set(data):
    with pytest.raises(InvalidForgetSetError, match="each peer in turn"):
        ForgetRequest.each_peer().resolve(data)


def test_a_file_holds_all_three(data):
    forms = [{"kind": "poisoned"}, {"kind": "each-peer"}]
    forms.append({"kind": "peer", "peers": [0, 3]})
    experiment = read_experiment({"forget": forms, "unlearning": [{"use": "retrain"}]})
    assert read_experiment(to_config(experiment)) == experiment
    poisoned, planted = backdoored(data, **PLANT, fraction=0.2, peer=2)
    requests = resolved_requests(experiment, poisoned, load_topology("ring", n=4))
    assert [r.peers for r in requests] == [(2,), (0,), (1,), (2,), (3,), (0, 3)]
    assert requests[0].items == planted.items
    assert len({r.request_id for r in requests}) == 6
