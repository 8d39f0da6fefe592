from fractions import Fraction

import pytest
from hypothesis import strategies as st
from oracles import network as oracle

from dfl_unlearn.accounting.bounds.network_dp import lamri_noise_std
from dfl_unlearn.accounting.rdp import DEFAULT_ORDERS, rdp_to_epsilon

shifts = st.floats(1e-3, 10)
noises = st.floats(1e-2, 100)


def epsilon(values):
    return rdp_to_epsilon(DEFAULT_ORDERS, values, 1e-5).epsilon


# --- walks ------------------------------------------------------------------------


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
    scaled = lamri_noise_std(bound, 1.0, 1e-5, **public, kappa=3.0)
    assert scaled == pytest.approx(3 * plain, rel=1e-14)


# --- gossip -----------------------------------------------------------------------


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
