"""The published RR-DU weighs a forget set by the samples that its owner still holds."""

from dataclasses import asdict, replace
from itertools import count

import numpy as np
import pytest
from noises import noise_of
from oracles.published_walk import published_walk
from uneven_network import DATA, GRAPH, L2, OWNER, SAMPLES, N, assert_close, trained

from dfl_unlearn import FineTune, ForgetRequest, Lamri2026, unlearn

REQUESTER, EARLIER, LATER = 3, [0, 2, 3, 7], [1, 5]


@pytest.mark.parametrize("weighting", ["uniform", "size"])
def test_a_second_request_of_one_owner_follows_the_plain_loop(weighting):
    first = ForgetRequest.samples(REQUESTER, EARLIER)
    run = unlearn(trained(weighting), first, FineTune(rounds=1)).as_run()
    second = run.resolved(ForgetRequest.samples(REQUESTER, LATER))
    protocol = Lamri2026()
    outcome = protocol.unlearn(run, replace(second, request_id="r1"), run.rng)

    holders = outcome.trace["holder"].astype(int)
    assert (holders[1:] == REQUESTER).sum() > 10
    places = np.arange(len(OWNER)) - DATA.offsets[REQUESTER]
    expected = published_walk(
        SAMPLES,
        OWNER,
        GRAPH,
        run.state.params.numpy().mean(0),
        holders,
        # The ledger has two entries for a visit: its ascent, and then its noise.
        (noise_of(outcome, at=at).numpy() for at in count(1, 2)),
        before=SAMPLES.weights(~np.isin(places, EARLIER), weighting),
        after=SAMPLES.weights(~np.isin(places, EARLIER + LATER), weighting),
        l2=L2,
        settings=asdict(protocol) | protocol.chosen_options(run),
    )
    assert_close(outcome.state.params, np.tile(expected[-1], (N, 1)), 1e-8)
