"""CHOCO-SGD against a loop with real copies, its published rates, and its bytes."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from networks import ring_and_star
from oracles.compressed_and_robust import choco, largest, signs
from quadratics import (
    L2,
    RATE,
    ROWS,
    STILL,
    A,
    B,
    N,
    P,
    W,
    assert_close,
    first,
    gradient,
    step,
    trained,
)

from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.engine.failures.plan import (
    Delay,
    MarkovChurn,
    MessageLoss,
    NoisyMessages,
    SignFlip,
    Straggler,
)
from dfl_unlearn.engine.messages.transport import HEADER_BYTES
from dfl_unlearn.engine.trainers.choco_sgd import ChocoSgd
from dfl_unlearn.engine.trainers.compression_operators import Qsgd, RandomK, Sign, TopK
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.errors import InvalidArgumentError, UnsupportedRequestError
from dfl_unlearn.rng import RngTree
from dfl_unlearn.tracing.exact_influence import track_influence, who_influenced

TOP = ChocoSgd(share=0.3, consensus_rate=0.4)
DRAWN = replace(TOP, compression="random-k")
SLOW = Straggler(share=0.5, slowdown=3)


def drawn(v, peer, t):
    rng = RngTree(0).numpy("method", who=f"trainer:{peer}", round=t)
    return v * np.isin(range(P), rng.choice(P, 3, replace=False, shuffle=False))


@pytest.mark.parametrize(
    ("trainer", "compress"),
    [
        (TOP, largest(3)),
        (DRAWN, drawn),
        (ChocoSgd(compression="sign", consensus_rate=0.4), signs),
    ],
)
def test_it_is_the_loop_in_which_only_compressed_messages_move(trainer, compress):
    run = trained(trainer)
    assert_close(run, choco(first(run), W, step, compress, 0.4, 8))


def test_stragglers_go_on_gossiping_and_a_liar_flips_its_compressed_messages():
    run = trained(TOP, SLOW, SignFlip(peers=(5,)))

    def slowly(i, x, t):
        return step(i, x, t) if run.faults().at(t).works[i] else x

    assert_close(run, choco(first(run), W, slowly, largest(3), 0.4, 8, flips=(5,)))


@pytest.mark.parametrize("compression", ["top-k", "random-k"])
def test_without_compression_it_is_d_sgd_and_sends_as_much(compression):
    local = LocalSteps(steps=2, batch_size=5, momentum=0.5)
    run = trained(ChocoSgd(compression=compression, share=1), SLOW, local=local)
    plain = trained(DSgd(), SLOW, local=local)
    assert_close(run, plain.state.params)
    assert run.traffic().bytes[-1] == plain.traffic().bytes[-1]


def test_a_common_first_model_need_not_be_sent():
    run = trained(DRAWN, local=STILL, common_init=True)
    assert_close(run, first(run))


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize(
    "trainer",
    [
        ChocoSgd(share=0.3),
        ChocoSgd(compression="random-k", share=0.5),
        ChocoSgd(compression="qsgd", bits=3),
        ChocoSgd(compression="sign"),
    ],
    ids=lambda trainer: trainer.compression,
)
def test_constants_go_to_their_mean_at_a_linear_rate(trainer):
    run = trained(trainer, network="ring", local=STILL, rounds=300, evaluate_every=100)
    np.testing.assert_allclose(run.state.mean(), first(run).mean(axis=0), atol=1e-13)
    apart = run.history.consensus
    assert (apart[1:] < 1e-3 * apart[:-1]).all()


@pytest.mark.long
def test_with_exact_gradients_the_squared_error_falls_as_one_over_t_squared():
    """The term 1 / (T delta^2 omega)^2 of Koloskova et al., with steps of order 1/t."""
    a, b = A.reshape(-1, P), B.ravel()
    best = np.linalg.solve(a.T @ a + N * ROWS * L2 * np.eye(P), a.T @ b)
    errors = []
    for rounds in (600, 2400):
        local = LocalSteps(batch_size=None).scheduled(lambda t: 20 / (20 + t), rounds)
        run = trained(TOP, network="ring", local=local, rounds=rounds)
        errors.append(((run.state.params.numpy() - best) ** 2).sum())
    assert np.log(errors[1] / errors[0]) / np.log(4) == pytest.approx(-2, abs=0.15)


@pytest.mark.statistical
@pytest.mark.parametrize(
    ("compress", "omega"),
    [(RandomK(0.25), 1 / 4), (Qsgd(3), 3 / 7), (Qsgd(4), 49 / 65)],
)
def test_a_drawn_message_is_omega_times_the_row_on_average(compress, omega):
    """Within 5 standard errors (confidence 1 - 1e-5); a fifth more is rejected."""
    row, rng, count = torch.linspace(-1, 2, 16) + 0.05, np.random.default_rng(0), 4000
    sent = compress(row.repeat(count, 1), lambda: [rng] * count)
    error = 5 * sent.std(dim=0) / count**0.5
    assert ((sent.mean(dim=0) - omega * row).abs() <= error).all()
    assert ((sent.mean(dim=0) - 1.2 * omega * row).abs() > error).any()
    left = (sent - row).square().sum(dim=1) / row.square().sum()
    assert left.mean() <= 1 - omega + 5 * left.std() / count**0.5


@pytest.mark.parametrize(
    ("compress", "nbytes", "values", "places"),
    [
        (TopK(0.01), 40 + 13, 11, 10),  # ten indices of ten bits
        (TopK(0.5), 2000 + 125, 501, 500),  # a mask
        (TopK(1e-9), 4 + 2, 2, 1),
        (RandomK(0.01), 40 + 16, 11, 10),
        (Qsgd(3), 375 + 4, 8, 1000),
        (Sign(), 125 + 4, 2, 1000),
    ],
)
def test_a_message_holds_no_more_than_its_bytes_can(compress, nbytes, values, places):
    rng = np.random.default_rng(0)
    rows = torch.from_numpy(rng.standard_cauchy((2, 1000))).float()
    rows[0, :100] = rows[1] = 0
    sent, nothing = compress(rows, lambda: [rng] * 2)
    assert compress.nbytes(1000, 4) == nbytes
    assert len(sent.unique()) <= values
    assert 0 < sent.count_nonzero() <= places
    assert not nothing.any()


def test_the_run_counts_compressed_bytes():
    sent = trained(TOP, network="ring").traffic()
    assert sent.bytes[-1] == 8 * 2 * N * (HEADER_BYTES + 3 * 8 + 2)


def test_influence_under_drawn_entries_is_the_derivative_both_ways():
    run = trained(DRAWN, local=LocalSteps(batch_size=None, momentum=0.5))

    def end(weight):
        velocity = np.zeros((N, P))

        def weighted(i, x, t):
            of_rows = (weight if i == 6 else 1) * (gradient(i, x) - L2 * x)
            velocity[i] = velocity[i] / 2 + of_rows + L2 * x
            return x - RATE * velocity[i]

        return choco(first(run), W, weighted, drawn, 0.4, 8)

    expected = (end(1 + 1e-5) - end(1 - 1e-5)) / 2e-5
    found = track_influence(run, 6, vectors=True).vectors[-1]
    np.testing.assert_allclose(found, expected, atol=1e-9)
    along = torch.linspace(-1, 1, P, dtype=torch.float64)
    assert who_influenced(run, 2, along).values[6] == pytest.approx(
        found[2] @ along.numpy(), rel=1e-9
    )
    with pytest.raises(UnsupportedRequestError, match="choco-sgd"):
        track_influence(trained(TOP), 6)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: trained(TOP, MessageLoss(p=0.1)), "got message-loss"),
        (lambda: trained(TOP, Delay(probabilities=(0.5, 0.5))), "got delay"),
        (lambda: trained(TOP, MarkovChurn(p_leave=0.1, p_return=1)), "got markov"),
        (lambda: trained(TOP, NoisyMessages(peers=(1,))), "got noisy-messages"),
        (lambda: trained(TOP, schedule=ring_and_star(N)), "schedule: must be None"),
        (lambda: trained(TOP, local_layers=("head",)), "local_layers: must be empty"),
        (
            lambda: trained(TOP, network="exponential"),
            "symmetric",
        ),
        (lambda: trained(TOP, network="server"), "got 'server'"),
        (lambda: ChocoSgd(share=0), "share: .* got 0"),
        (lambda: ChocoSgd(bits=4), "got 4; it is for compression='qsgd'"),
    ],
)
def test_what_it_cannot_do_is_refused(call, message):
    with pytest.raises(InvalidArgumentError, match=message):
        call()
