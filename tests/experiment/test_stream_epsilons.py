"""The epsilon of a stream is that of its weakest request so far."""

import networkx as nx
import numpy as np
import pytest
from networks import blobs

import dfl_unlearn as dfl

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.mark.long
def test_the_epsilon_of_a_stream_grows_with_its_forget_set_as_in_opacus():
    from opacus.accountants.analysis.rdp import compute_rdp, get_privacy_spent

    rounds, noise, rate = 8, 2.0, 0.25
    config = dfl.SimulationConfig.plain(
        rounds=rounds, seed=3, trainer=dfl.DpGossip(noise_multiplier=noise, rate=rate)
    )
    graph = nx.path_graph(["dora", "abe", "carl", "bea"])
    run = dfl.simulate(graph, blobs([14, 9, 21, 12]), "logistic", config)
    stream = [dfl.ForgetRequest.samples(name, [1]) for name in ("carl", "dora", "bea")]
    result = dfl.compare(run, stream, "dp-gossip", reference=False)

    # One sample at each of k peers has k times the divergence of one.
    orders = [*np.arange(2, 11, 0.25), *range(11, 64)]
    one = compute_rdp(q=rate, noise_multiplier=noise, steps=rounds, orders=orders)
    expected = [
        get_privacy_spent(orders=orders, rdp=k * one, delta=1e-5)[0] for k in (1, 2, 3)
    ]
    steps = result.to_frame(steps=True)
    np.testing.assert_allclose(steps["epsilon"], expected, rtol=0.02)
    at_end = result.to_frame().loc["dp-gossip", "epsilon"]
    assert at_end == pytest.approx(expected[-1], rel=0.02)
