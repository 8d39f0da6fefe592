"""A user's certificate is checked on a graph neural network too."""

import pytest
from people import people, trained

import dfl_unlearn as dfl
from dfl_unlearn.accounting.certificate import CLAIMED
from dfl_unlearn.errors import SensitivityUnprovenError
from tests.support.certified_by_hand import ClipAndTrain

pytestmark = pytest.mark.long


def test_only_a_protocol_that_leaves_the_forgotten_nodes_alone_is_certified():
    run, request = trained(people()), dfl.ForgetRequest.graph(nodes=[2, 13])
    assert dfl.unlearn(run, request, ClipAndTrain()).certificate.status in CLAIMED
    with pytest.raises(SensitivityUnprovenError, match="on the forget set"):
        dfl.unlearn(run, request, ClipAndTrain(peeks=True))
