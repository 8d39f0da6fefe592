import numpy as np
import pytest
import torch
from oracles.convex_sets import R4_L2, r4, ridge_minimizer

from dfl_unlearn.unlearning.protocols.rr_du.gradient_alignment import (
    requester_visit_direction,
)

PEERS, SOURCE, FORGET, KEEP = r4(), 2, [0, 1], [2]


def gradients(theta):
    """Data-term gradients at a point: kept means per peer, and over the forget set."""
    theta = np.asarray(theta, dtype=float)

    def mean(peer, rows):
        a, y = PEERS[peer][0][rows], PEERS[peer][1][rows]
        return a.T @ (a @ theta - y) / len(rows)

    kept = [mean(i, KEEP if i == SOURCE else [0, 1, 2]) for i in range(4)]
    return torch.tensor(np.array(kept)), torch.tensor(mean(SOURCE, FORGET))


def drift(theta, alignment):
    """The mean step of a token that visits all peers equally often."""
    kept, forget = gradients(theta)
    reg = R4_L2 * torch.tensor(theta, dtype=torch.float64)
    steps = -(kept + reg)
    steps[SOURCE] = requester_visit_direction(
        alignment, kept[SOURCE], forget, forgotten=2, samples=3, regularizer=reg
    )
    return steps.mean(0).numpy()


def stationary(alignment):
    """The zero of the mean update, which is affine on R4."""
    b = drift([0.0, 0.0], alignment)
    a = [drift(e, alignment) - b for e in np.eye(2)]
    return np.linalg.solve(np.array(a).T, -b)


@pytest.mark.parametrize(
    ("alignment", "point"),
    [
        ("exact", (-0.2469457954, -0.1887760448)),
        ("corrected", (-0.1847117050, -0.1304721982)),
        ("lightweight", (-0.1171958853, 0.0707788002)),
    ],
)
def test_stationary_points_on_r4_meet_the_oracle(alignment, point):
    found = stationary(alignment)
    np.testing.assert_allclose(found, point, atol=5.1e-11)


def test_exact_and_corrected_lead_to_the_two_kinds_of_retraining():
    retained = [
        (a[KEEP], y[KEEP]) if i == SOURCE else (a, y) for i, (a, y) in enumerate(PEERS)
    ]
    local = ridge_minimizer(retained, [3, 3, 1, 3], R4_L2)
    fixed = ridge_minimizer(retained, [3, 3, 3, 3], R4_L2)
    np.testing.assert_allclose(stationary("exact"), local, rtol=1e-12)
    np.testing.assert_allclose(stationary("corrected"), fixed, rtol=1e-12)


def test_a_peer_that_forgets_everything_stands_still_under_exact():
    nothing, forget = torch.zeros(2), torch.tensor([1.0, -2.0])
    whole = {"forgotten": 3, "samples": 3, "regularizer": torch.ones(2)}
    assert requester_visit_direction("exact", nothing, forget, **whole).tolist() == [
        0,
        0,
    ]
    assert requester_visit_direction(
        "lightweight", nothing, forget, **whole
    ).tolist() == [1, -2]
    assert requester_visit_direction(
        "corrected", nothing, forget, **whole
    ).tolist() == [-1, -1]
