"""A request that was resolved before is still validated against the run's data."""

from dataclasses import replace

import pytest

from dfl_unlearn import ForgetRequest, PeerData, compare, simulate, unlearn
from dfl_unlearn.errors import InvalidForgetSetError


@pytest.fixture
def run():
    data = PeerData.load("gaussian-classes", peers=4)
    return simulate("ring", data, "logistic", rounds=2)


def test_a_request_resolved_on_other_data_is_validated_again(run):
    request = ForgetRequest.samples(1, [0]).resolve(run.data)
    after = unlearn(run, request, "retrain").as_run()
    for call in (unlearn, compare):
        with pytest.raises(InvalidForgetSetError, match="forgotten already"):
            call(after, request, "retrain")


def test_a_changed_request_is_validated_again(run):
    everything = range(run.data.sizes[1])
    request = ForgetRequest.samples(1, everything, normalization="fixed")
    resolved = request.resolve(run.data)
    for change in ({"normalization": "local_mean"}, {"items": ((10**6,),)}):
        for _ in range(2):  # a rejected request is not remembered either
            with pytest.raises(InvalidForgetSetError):
                replace(resolved, **change).resolve(run.data)
