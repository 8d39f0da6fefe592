"""The pairwise bound against the real engine: its constants, and an audit."""

from dataclasses import replace

import networkx as nx
import numpy as np
import pytest
import scipy.sparse as sp
import torch
from oracles.gossip_views import linear_view
from private_runs import ONE, TRAINER, private_run, states_by_round, unit_data
from scipy.stats import beta, norm

from dfl_unlearn import LocalSteps, PeerData, Topology, pairwise_epsilon
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.evaluation.audits.epsilon_bounds import epsilon_lower_bound
from dfl_unlearn.models.zoo import linear, logistic
from dfl_unlearn.tracing.pairwise_privacy import PairwiseLoss


def sent(run, start, data=None):
    """The messages of one round; the weights of a ring of 4 are invertible."""
    setup = replace(run.setup, data=data or run.data)
    (mixed,) = states_by_round(setup, PeerState(params=torch.tensor(start)), 1)
    return np.linalg.solve(run.topology.weights.toarray(), mixed)


@pytest.mark.parametrize(
    ("classes", "clip", "rate", "expected"),
    [
        (2, 0.1, 1.0, 0.9),  # clipping keeps a loss with one output convex
        (3, 2.1, 1.0, 0.9),
        (3, 0.1, 1.0, 0.9 + 1.0),
        (2, 2.1, 8.0, 8 * (0.1 + 0.5) - 1),
        (0, 9.0, 2.0, 2 * (0.1 + 2) - 1),
    ],
)
def test_the_engine_s_step_has_the_lipschitz_constant_of_the_proof(
    classes, clip, rate, expected
):
    data = unit_data([2, 3, 6, 4], classes)
    same = TensorBatch(data.store.inputs[[0] * 15], data.store.labels)  # the worst case
    run = private_run(
        data=replace(data, store=same),
        model=logistic((3,), classes, l2=0.06) if classes else linear((3,), l2=0.06),
        trainer=replace(TRAINER, clip_norm=clip),
        local=LocalSteps(learning_rate=rate, weight_decay=0.04),
        dtype="float64",
        kernel="stacked",
        rounds=1,
    )
    c = PairwiseLoss.of(run, ONE).proven.lipschitz
    assert c == pytest.approx(expected)
    draw, shape, ratios = np.random.default_rng(0), (4, run.model.size), []
    for scale in (0, 1):
        start, move = scale * draw.normal(size=shape), draw.normal(size=shape)
        here = sent(run, start)
        for _ in range(6):  # power iteration
            move *= 1e-4 / np.linalg.norm(move, axis=1, keepdims=True)
            move = sent(run, start + move) - here
            ratios.append(np.linalg.norm(move, axis=1).max() / 1e-4)
    assert max(ratios) <= c * (1 + 1e-6)
    if (classes, clip) != (3, 0.1):  # otherwise the constant is not attained
        assert max(ratios) > 0.98 * c


@pytest.mark.slow
@pytest.mark.statistical
def test_an_audit_at_four_hops_refutes_a_false_contraction_but_not_the_bound():
    """1,000 trainings per scenario; each lower bound has a confidence of 99 %."""
    replicas, rounds, observer, draw = 1000, 100, 4, np.random.default_rng(0)
    x, y = draw.uniform(-0.1, 0.1, (16, 4, 1)), draw.normal(size=(16, 4))
    x[0, 0], y[0, 0] = 1, 1e6  # a canary whose gradient is always clipped
    run = private_run(
        data=PeerData.from_tensors(
            [*zip(x, y, strict=True)], (x[1], y[1]), norm_bound=1
        ),
        model=linear((1,), l2=0.0, bias=False),
        trainer=replace(TRAINER, clip_norm=1, noise_multiplier=2),
        rounds=rounds,
        dtype="float64",
        seed=0,
        kernel="stacked",
    )
    # All trainings are separate rings of one network; every second lacks the canary.
    weights, copies = run.topology.weights, 2 * replicas
    together = sp.csr_array(sp.kron(sp.eye(copies), weights, format="csr"))
    together.eliminate_zeros()
    graph = nx.empty_graph(16 * copies)
    edges = run.topology.edges + 16 * np.arange(copies)[:, None, None]
    graph.add_edges_from(edges.reshape(-1, 2).tolist())
    rows, store = np.arange(64 * copies), run.data.store
    setup = replace(
        run.setup,
        schedule=Topology(graph=graph, weights=together, connected=False),
        data=replace(
            run.data,
            store=TensorBatch(store.inputs[rows % 64], store.labels[rows % 64]),
            offsets=4 * np.arange(16 * copies + 1),
            origin=rows,
            dropped=rows % 128 == 0,
        ),
        config=replace(
            run.config,
            block_peers=16 * copies,
            chunk_peers=16 * copies,
            record=replace(run.config.record, parts=frozenset()),
        ),
    )
    start = PeerState(params=torch.zeros(16 * copies, 1, dtype=torch.float64))
    dense = weights.toarray()
    messages = np.array(
        [
            np.linalg.solve(dense, mixed.reshape(copies, 16).T)[3:6]
            for mixed in states_by_round(setup, start, rounds)
        ]
    )
    # The test is fixed in advance: the best one if the other gradients were 0. The
    # observer subtracts its own noise, which is its message less its mixed model.
    own = messages[:, 1] - np.vstack([np.zeros(copies), messages[:-1].mean(axis=1)])
    gains, noise, push = np.ones((rounds, 16)), 0.1 * 2 / 4, 0.1 / 4
    view, covariance = linear_view(dense, gains, noise, dense[observer] > 0, [observer])
    seen = messages[:, [0, 2]].reshape(-1, copies) - view[:, :, observer] @ own
    moved = push * view[:, :, 0].sum(axis=1)
    direction = np.linalg.solve(covariance, moved)
    shift = np.sqrt(moved @ direction)
    scores = direction @ seen / shift

    def errors(threshold):
        return (scores[::2] > threshold).sum(), (scores[1::2] <= threshold).sum()

    rates = [beta.ppf(0.995, k + 1, replicas - k) for k in errors(shift / 2)]
    least_mu = -norm.ppf(rates).sum()
    false, missed = map(int, errors(2.0))
    least = epsilon_lower_bound(false, replicas, missed, replicas, 1e-5, 0.01)

    (ours,) = pairwise_epsilon(run, ONE, observers=observer).itertuples()
    loss = PairwiseLoss.of(run, ONE)
    (slightly,), (clearly,) = (
        replace(loss, proven=replace(loss.proven, lipschitz=c)).rows(observer)
        for c in (0.95, 0.8)
    )
    assert (ours.hops, ours.bound) == (4, "pairwise")
    assert slightly.mu < least_mu <= ours.mu
    assert clearly.epsilon < least <= ours.epsilon
    assert (least_mu, least) == pytest.approx((1.42, 2.28), abs=0.01)  # as documented
