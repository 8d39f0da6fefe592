import math
from fractions import Fraction

import networkx as nx
import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from oracles import network as oracle

from dfl_unlearn.accounting.bounds.network_dp import (
    lamri_noise_std,
    network_dp_pairwise,
    walk_mu,
    walk_rdp,
)
from dfl_unlearn.accounting.gaussian import gaussian_epsilon
from dfl_unlearn.accounting.rdp import DEFAULT_ORDERS, rdp_gaussian, rdp_to_epsilon
from dfl_unlearn.accounting.sampled_gaussian import rdp_sampled_gaussian
from dfl_unlearn.errors import (
    InvalidArgumentError,
    InvalidPrivacyParameterError,
    NumericalError,
    UnknownPeerError,
)
from dfl_unlearn.topology.mixing import metropolis_hastings

R = {  # mu^2 = 0.2^2 + 10 * 0.1^2 by docs/derivations.md D14
    "start_shift": 0.02,
    "start_noise": 0.1,
    "visit_sensitivity": 0.05,
    "visit_noise": 0.5,
    "visits": 11,
}
shifts = st.floats(1e-3, 10)
noises = st.floats(1e-2, 100)


def epsilon(values):
    return rdp_to_epsilon(DEFAULT_ORDERS, values, 1e-5).epsilon


# --- walks ------------------------------------------------------------------------


def test_a_walk_meets_the_oracle():
    (cost,) = walk_rdp([8.0], **R)
    assert cost == pytest.approx(0.56, rel=1e-14)
    assert cost >= 0.56
    rdp = epsilon(walk_rdp(DEFAULT_ORDERS, **R))
    assert 1.5737176062 - 5e-11 <= rdp <= 1.5737176062 + 6e-11
    mu = walk_mu(**R)
    assert mu == pytest.approx(0.3741657387, abs=5e-11)
    assert gaussian_epsilon(mu, 1e-5) == pytest.approx(1.4441601166, abs=6e-11)


@settings(deadline=None)
@given(shift=shifts, first=noises, s=shifts, noise=noises, visits=st.integers(1, 300))
@example(shift=10.0, first=0.01, s=0.001, noise=77.0, visits=6)
def test_a_walk_costs_its_releases_and_more_noise_never_costs_more(
    shift, first, s, noise, visits
):
    orders = np.array([1.5, 2.0, 40.0])
    given_ = {"start_shift": shift, "start_noise": first, "visit_sensitivity": s}
    cost = walk_rdp(orders, **given_, visit_noise=noise, visits=visits)
    total = shift**2 / first**2 + (visits - 1) * s**2 / noise**2
    np.testing.assert_allclose(cost, orders / 2 * total, rtol=1e-12)
    mu = walk_mu(**given_, visit_noise=noise, visits=visits)
    assert mu >= math.sqrt(total) * (1 - 1e-15)
    np.testing.assert_allclose(cost, orders / 2 * mu**2, rtol=1e-12)
    longer = walk_rdp(orders, **given_, visit_noise=noise, visits=visits + 1)
    seen = s**2 / noise**2 > 1e-12 * total  # else one visit is below the last digit
    assert ((longer > cost) if seen else (longer >= cost)).all()
    quieter = walk_rdp(orders, **given_, visit_noise=2 * noise, visits=visits)
    assert (quieter <= cost).all()
    hidden = walk_rdp(orders, **given_, visit_noise=noise, visits=visits, rate=0.1)
    assert (hidden <= cost * (1 + 1e-7)).all()


def test_epsilon_falls_with_noise_and_grows_with_visits():
    def at(visits, noise):
        return epsilon(
            walk_rdp(DEFAULT_ORDERS, **(R | {"visits": visits, "visit_noise": noise}))
        )

    by_noise = [at(11, noise) for noise in (0.1, 0.3, 1.0, 3.0)]
    assert by_noise == sorted(by_noise, reverse=True)
    by_visits = [at(visits, 0.5) for visits in (1, 2, 11, 50)]
    assert by_visits == sorted(by_visits)
    assert len({*by_noise, *by_visits}) == 8


def test_visits_without_shift_need_no_noise_and_shift_without_noise_costs_all():
    orders = [1.5, 8.0]
    free = R | {"visit_sensitivity": 0.0, "visit_noise": 0.0, "visits": 1000}
    np.testing.assert_allclose(
        walk_rdp(orders, **free), rdp_gaussian(orders, 5.0), rtol=1e-14
    )
    assert walk_mu(**free) == pytest.approx(0.2, rel=1e-15)
    bare = R | {"visit_noise": 0.0}
    assert np.isinf(walk_rdp(orders, **bare)).all()
    assert walk_mu(**bare) == math.inf
    only = bare | {"visits": 1}
    np.testing.assert_array_equal(walk_rdp(orders, **only), rdp_gaussian(orders, 5.0))
    assert np.isinf(walk_rdp(orders, **(R | {"start_noise": 0.0}))).all()
    nothing = dict.fromkeys(R, 0.0) | {"visits": 5}
    assert not walk_rdp(orders, **nothing).any()
    assert walk_mu(**nothing) == 0


def test_a_hidden_coin_is_a_sampled_gaussian_at_each_later_visit():
    orders = [2.0, 3.5]
    expected = rdp_gaussian(orders, 5.0) + 10 * rdp_sampled_gaussian(orders, 0.2, 10.0)
    np.testing.assert_allclose(walk_rdp(orders, **R, rate=0.2), expected, rtol=1e-12)


# --- the last model only ----------------------------------------------------------

LAST = {  # one number and linear maps: docs/derivations.md D16 is exact
    "contractions": [0.98] * 30,
    "visits": (0, 7, 13, 22),
    "start_shift": 0.05,
    "noise": 0.4,
    "rates": 0.1,
}


# --- the source's calibration -----------------------------------------------------


@pytest.mark.parametrize(("bound", "value"), [(0.5, 2.5743683960), (0.2, 1.0297473584)])
def test_the_sources_noise_meets_the_oracle(bound, value):
    public = {"restart": 0.1, "hops": 100, "peers": 10}
    plain = lamri_noise_std(bound, 1.0, 1e-5, **public, kappa=1.0)
    assert plain == pytest.approx(value, abs=5.01e-11)
    scaled = lamri_noise_std(bound, 1.0, 1e-5, **public)
    assert scaled == pytest.approx(4 * math.sqrt(2) * plain, rel=1e-14)
    if bound == 0.5:
        assert scaled == pytest.approx(14.5628268, abs=5e-8)


# --- gossip -----------------------------------------------------------------------


def test_the_pairwise_sum_meets_the_oracle():
    weights = metropolis_hastings(nx.path_graph(4))
    (row,) = network_dp_pairwise(
        [1.0], weights, source=0, rounds=3, noise_multiplier=1.0
    )
    np.testing.assert_allclose(
        row, [0.36231884, 1.27888199, 0.36231884, 0.02173913], atol=5e-9
    )


@settings(deadline=None)
@given(n=st.integers(2, 6), rounds=st.integers(0, 5), data=st.data())
def test_the_pairwise_sum_is_its_definition(n, rounds, data):
    source = data.draw(st.integers(0, n - 1))
    ours = network_dp_pairwise(
        [2.0, 5.0],
        metropolis_hastings(nx.path_graph(n)),
        source=source,
        rounds=rounds,
        noise_multiplier=3.0,
    )
    exact = oracle.path_weights(n)
    slow = [float(oracle.pairwise_sum(exact, source, v, rounds)) for v in range(n)]
    np.testing.assert_allclose(ours, np.outer([1 / 9, 5 / 18], slow), rtol=1e-12)


def test_the_pairwise_sum_is_no_bound_on_all_messages_together():
    exact = oracle.path_weights(4)
    published = oracle.pairwise_sum(exact, 0, 3, 3)
    assert float(published) == pytest.approx(2 * 0.02173913, abs=1e-8)
    # In exact fractions: what peer 3 is sent in three rounds, without and with what it
    # started from itself. 1 is the whole noised value of peer 0, three hops away.
    assert oracle.joint_view(exact, 0, 3, 3, own=False) == Fraction(2, 3)
    assert oracle.joint_view(exact, 0, 3, 3, own=True) == 1
    views = [oracle.joint_view(exact, 0, v, 6, own=True) for v in range(1, 4)]
    assert max(views) <= 1  # the local bound


# --- what is refused --------------------------------------------------------------


def test_arguments_out_of_range_are_named():
    with pytest.raises(NumericalError, match="start_shift: must be finite, got inf"):
        walk_rdp([2.0], **(R | {"start_shift": math.inf}))
    with pytest.raises(InvalidPrivacyParameterError, match=r"visit_noise: .* got -1"):
        walk_mu(**(R | {"visit_noise": -1.0}))
    with pytest.raises(InvalidArgumentError, match=r"visits: .* got 0"):
        walk_rdp([2.0], **(R | {"visits": 0}))
    with pytest.raises(InvalidPrivacyParameterError, match=r"rate: .* got 2\.0"):
        walk_rdp([2.0], **R, rate=2.0)
    with pytest.raises(InvalidArgumentError, match=r"peers: .* got 1"):
        lamri_noise_std(1.0, 1.0, 1e-5, restart=0.1, hops=5, peers=1)
    with pytest.raises(InvalidPrivacyParameterError, match=r"delta: .* got 1\.0"):
        lamri_noise_std(1.0, 1.0, 1.0, restart=0.1, hops=5, peers=5)
    weights = metropolis_hastings(nx.path_graph(4))
    given_ = {"rounds": 2, "noise_multiplier": 1.0}
    with pytest.raises(UnknownPeerError, match=r"source: .* got 4"):
        network_dp_pairwise([2.0], weights, source=4, **given_)
    with pytest.raises(InvalidArgumentError, match=r"orders: .*0\.5"):
        network_dp_pairwise([0.5], weights, source=0, **given_)
    with pytest.raises(InvalidArgumentError, match="weights: must be a square"):
        network_dp_pairwise([2.0], np.ones((2, 3)), source=0, **given_)
