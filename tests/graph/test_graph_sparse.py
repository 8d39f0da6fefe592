"""Sparse products and sums over arcs against dense ones, with their derivatives."""

import numpy as np
import pytest
import torch
from scipy.sparse import csr_array
from small_graphs import made_of
from torch.autograd import gradcheck, gradgradcheck

from dfl_unlearn.graph.sparse_message_passing import SparseMatrix

GRAPH = made_of([(0, 1), (1, 2), (0, 3), (2, 3)], 6)
ARCS = GRAPH.arcs


def drawn(*shape, seed=0):
    draws = torch.Generator().manual_seed(seed)
    return torch.randn(shape, generator=draws, dtype=torch.float64, requires_grad=True)


def test_arcs_go_both_ways_and_from_every_node_to_itself():
    pairs = list(zip(ARCS.source.tolist(), ARCS.target.tolist(), strict=True))
    there = {(u, v) for u, v in GRAPH.edges.tolist()}
    both = there | {(v, u) for u, v in there} | {(v, v) for v in range(GRAPH.n)}
    assert pairs == sorted(both, key=lambda pair: pair[::-1])
    assert [pairs[k] for k in ARCS.back] == [(v, u) for u, v in pairs]
    for (u, v), edge in zip(pairs, ARCS.edge.tolist(), strict=True):
        if u == v:
            assert edge == len(GRAPH.edges)
        else:
            assert GRAPH.edges[edge].tolist() == sorted((u, v))


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_sums_over_arcs_are_those_of_a_dense_matrix(dtype):
    values = drawn(GRAPH.n, 2, 3).detach().to(dtype)
    shares = drawn(len(ARCS.source), 2, seed=1).detach().to(dtype)
    dense = torch.zeros(2, GRAPH.n, GRAPH.n, dtype=dtype)
    dense[:, ARCS.target, ARCS.source] = shares.T
    expected = torch.einsum("hts,shd->thd", dense, values)
    torch.testing.assert_close(ARCS.aggregate_messages(values, shares), expected)
    products = torch.einsum("thd,shd->hts", expected, values)
    found = products[:, ARCS.target, ARCS.source].T
    torch.testing.assert_close(ARCS.endpoint_dot_products(expected, values), found)
    weights = torch.full_like(dense, -torch.inf)
    weights[:, ARCS.target, ARCS.source] = shares.T
    softmax = weights.softmax(dim=2)[:, ARCS.target, ARCS.source].T
    for far in (0, 100, -100):
        torch.testing.assert_close(ARCS.softmax(shares + far), softmax)


@pytest.mark.parametrize("check", [gradcheck, gradgradcheck])
def test_derivatives_of_sums_over_arcs(check):
    values, others = drawn(GRAPH.n, 2, 3), drawn(GRAPH.n, 2, 3, seed=2)
    shares = drawn(len(ARCS.source), 2, seed=1)
    assert check(ARCS.aggregate_messages, (values, shares))
    assert check(ARCS.endpoint_dot_products, (values, others))
    assert check(ARCS.softmax, (shares,))


def test_a_share_of_a_sparse_matrix_is_left_out_of_it_and_of_its_transpose():
    rng = np.random.default_rng(0)
    matrix = SparseMatrix.of(csr_array(rng.random((200, 100)) + 1))
    part = matrix.dropped(0.6, torch.Generator().manual_seed(0))
    whole, left = matrix @ torch.eye(100), part @ torch.eye(100)
    gone = left == 0
    assert float(gone.float().mean()) == pytest.approx(0.6, abs=0.015)
    torch.testing.assert_close(left[~gone], whole[~gone] / 0.4, rtol=1e-4, atol=0)
    assert torch.equal(part.transposed_times(torch.eye(200)), left.T)
