"""Neighbours, triplets and the nuclear norm (oracle O7)."""

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from dfl_unlearn.unlearning.methods import representation_geometry
from dfl_unlearn.unlearning.methods.representation_geometry import (
    cosine_nearest_neighbours,
    l2_normalize,
    triplet_gap,
    triplet_loss,
)


def vector(*values):
    return torch.tensor(values, dtype=torch.float64)


@pytest.mark.parametrize(("alpha", "loss"), [(0, 3), (1, 4), (5, 8)])
def test_the_pull_loss_is_the_oracles_with_its_gradient(alpha, loss):
    z = vector(1, 0).requires_grad_()
    own, centre = vector(0, 0), vector(3, 0)
    value = triplet_loss(z, centre, own, alpha)
    assert value.item() == loss
    (gradient,) = torch.autograd.grad(value, z)
    assert gradient.tolist() == [-6, 0]  # 2 (o - c)


@pytest.mark.parametrize("alpha", [-3, -4])
def test_where_the_gap_is_reached_nothing_moves(alpha):
    z = vector(1, 0).requires_grad_()
    value = triplet_loss(z, vector(3, 0), vector(0, 0), alpha)
    assert value.item() == 0
    (gradient,) = torch.autograd.grad(value, z)
    assert gradient.tolist() == [0, 0]


def test_the_reference_loss_is_the_oracles():
    z, positive, centre = vector(1, 0), vector(2, 1), vector(2, 0)
    assert float(triplet_loss(centre, positive, z, 0.5)) == 0.5


def test_a_gap_is_one_number_per_sample():
    draw = np.random.default_rng(0)
    a, p, n = (torch.from_numpy(draw.normal(size=(4, 3))) for _ in range(3))
    expected = [
        sum((x - y) ** 2 for x, y in zip(a[i], n[i], strict=True))
        - sum((x - y) ** 2 for x, y in zip(a[i], p[i], strict=True))
        for i in range(4)
    ]
    torch.testing.assert_close(triplet_gap(a, p, n), torch.stack(expected))


@given(
    m=st.integers(1, 7), n=st.integers(1, 9), k=st.integers(1, 6), seed=st.integers(0)
)
def test_neighbours_are_the_most_similar_rows_however_long(m, n, k, seed):
    draw = np.random.default_rng(seed)
    queries, pool = draw.normal(size=(m, 3)), draw.normal(size=(n, 3))
    pool *= draw.uniform(0.1, 10, size=(n, 1))
    found = cosine_nearest_neighbours(
        torch.from_numpy(queries), torch.from_numpy(pool), k
    ).numpy()
    assert found.shape == (m, min(k, n))
    for i, query in enumerate(queries):
        sims = [q @ query / np.linalg.norm(q) for q in pool]
        np.testing.assert_array_equal(found[i], np.argsort(sims)[::-1][:k])


def test_blocks_of_queries_change_nothing(monkeypatch):
    draw = np.random.default_rng(1)
    queries, pool = (torch.from_numpy(draw.normal(size=(n, 4))) for n in (11, 6))
    at_once = cosine_nearest_neighbours(queries, pool, 3)
    monkeypatch.setattr(representation_geometry, "_BLOCK_FLOATS", 13)
    assert torch.equal(cosine_nearest_neighbours(queries, pool, 3), at_once)


def test_rows_of_zeros_stay_zero_with_a_bounded_gradient():
    z = torch.zeros(2, 3, requires_grad=True)
    assert not l2_normalize(z).any()
    (gradient,) = torch.autograd.grad(l2_normalize(z).sum(), z)
    assert gradient.abs().max() <= 1


@pytest.mark.parametrize("dtype", [torch.uint8, torch.float64])
def test_neighbours_of_images_are_those_of_their_flattened_pixels(dtype):
    draw = np.random.default_rng(3)
    queries, pool = (torch.from_numpy(draw.integers(256, size=(n, 12))) for n in (4, 9))
    images = (x.to(dtype).view(-1, 3, 2, 2) for x in (queries, pool))
    expected = cosine_nearest_neighbours(queries.double(), pool.double(), 3)
    assert torch.equal(cosine_nearest_neighbours(*images, 3), expected)
