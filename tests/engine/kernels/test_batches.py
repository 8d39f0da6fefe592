import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.engine.kernels.batch_sampling import (
    BatchPlan,
    _argsort_uniforms,
    iter_batches,
)
from dfl_unlearn.rng import RngTree

SIZES = [50, 7, 33, 64, 20, 64]
OFFSETS = np.concatenate([[0], np.cumsum(SIZES)]).astype(np.int64)


def plan(keep=None, counted=None, *, batch_size=16, block_peers=4, unit=1):
    keep = np.ones(OFFSETS[-1], dtype=bool) if keep is None else keep
    return BatchPlan(
        offsets=OFFSETS,
        keep=keep,
        counted=keep if counted is None else counted,
        local=LocalSteps(batch_size=batch_size),
        rng=RngTree(5),
        block_peers=block_peers,
        unit=unit,
    )


def rows(batch, i):
    return batch.index[i][batch.weights[i] > 0]


def test_an_epoch_takes_every_row_of_a_peer_exactly_once():
    it = plan()
    for peer, size in enumerate(SIZES):
        seen = [
            rows(it.batch(np.array([peer]), np.array([s])), 0)
            for s in range(-(-size // 16))
        ]
        expected = np.arange(OFFSETS[peer], OFFSETS[peer + 1])
        np.testing.assert_array_equal(np.sort(np.concatenate(seen)), expected)


def test_epochs_differ_and_batches_are_shuffled():
    it = plan()
    first = rows(it.batch(np.array([3]), np.array([0])), 0)
    second = rows(it.batch(np.array([3]), np.array([4])), 0)
    assert not np.array_equal(first, second)
    assert not np.array_equal(first, np.arange(16) + OFFSETS[3])


def test_a_plan_can_start_at_any_step_and_in_any_company():
    walked = plan()
    for step in range(9):
        last = walked.batch(np.arange(4), np.full(4, step))
    for peer in range(4):
        alone = plan().batch(np.array([peer]), np.array([8]))
        np.testing.assert_array_equal(rows(alone, 0), rows(last, peer))


def test_peers_of_a_unit_may_be_in_any_epochs():
    # Batches of 4 rows: after 60 steps peer 1 is in epoch 30 and peer 3 in epoch 3.
    unit = plan(batch_size=4, block_peers=2, unit=3)
    alone = plan(batch_size=4, block_peers=2)
    peers = np.arange(6)
    for step in range(60):
        batch = unit.batch(peers, np.full(6, step))
        for peer in peers:
            own = alone.batch(np.array([peer]), np.array([step]))
            np.testing.assert_array_equal(rows(batch, peer), rows(own, 0))


def test_the_order_is_the_argsort_of_the_documented_draw():
    uniforms = RngTree(5).numpy("batch", who="block:0", round=1).random(OFFSETS[4])
    part = uniforms[OFFSETS[2] : OFFSETS[3]]
    expected = OFFSETS[2] + np.argsort(part)[:16]
    batch = plan().batch(np.array([2]), np.array([3]))  # 33 rows: 3 batches an epoch
    np.testing.assert_array_equal(batch.index[0], expected)


@pytest.mark.parametrize("width", [1, 7, 1024, 1025])
def test_draws_are_ranked_as_by_a_stable_argsort(width):
    draws = RngTree(0).numpy("batch").random((5, width))
    draws[1, 1::2] = draws[1, 0]  # ties keep their order
    draws[2, width // 2 :] = 1.0  # what stands for no row comes after the largest
    draws[2, 0] = 1 - 2.0**-53
    np.testing.assert_array_equal(
        _argsort_uniforms(draws), draws.argsort(axis=1, kind="stable")
    )


def test_forgetting_at_one_peer_leaves_the_batches_of_others_alone():
    keep = np.ones(OFFSETS[-1], dtype=bool)
    keep[OFFSETS[1] : OFFSETS[1] + 5] = False
    for step in range(6):
        whole = plan().batch(np.arange(4), np.full(4, step))
        less = plan(keep).batch(np.arange(4), np.full(4, step))
        np.testing.assert_array_equal(whole.index, less.index)
        others = [0, 2, 3]
        np.testing.assert_array_equal(whole.weights[others], less.weights[others])


def test_forgotten_rows_keep_their_slot_with_weight_zero():
    keep = np.ones(OFFSETS[-1], dtype=bool)
    keep[OFFSETS[1]] = False
    batch = plan(keep).batch(np.array([1]), np.array([0]))
    gone = batch.index[0] == OFFSETS[1]
    assert batch.weights[0][gone].max() == 0
    np.testing.assert_allclose(batch.weights[0].sum(), 1.0)


def test_a_fixed_divisor_counts_forgotten_rows():
    keep = np.ones(OFFSETS[-1], dtype=bool)
    keep[OFFSETS[1] : OFFSETS[1] + 3] = False
    batch = plan(keep, np.ones_like(keep)).batch(np.array([1]), np.array([0]))
    np.testing.assert_allclose(batch.weights[0].sum(), 4 / 7)


def test_a_batch_without_retained_rows_has_no_weight():
    keep = np.ones(OFFSETS[-1], dtype=bool)
    keep[OFFSETS[1] : OFFSETS[2]] = False
    assert plan(keep).batch(np.array([1]), np.array([0])).weights.sum() == 0


@pytest.mark.parametrize("batch_size", [None, 1000])
def test_a_large_or_full_batch_is_all_rows(batch_size):
    batch = plan(batch_size=batch_size).batch(np.arange(4), np.zeros(4, dtype=int))
    for i in range(4):
        np.testing.assert_array_equal(
            np.sort(rows(batch, i)), np.arange(OFFSETS[i], OFFSETS[i + 1])
        )


@given(skip=st.integers(0, 300), count=st.integers(1, 50))
def test_skipping_draws_gives_the_same_numbers(skip, count):
    whole = RngTree(1).numpy("batch").random(skip + count)
    part = RngTree(1).numpy("batch", skip=skip).random(count)
    np.testing.assert_array_equal(part, whole[skip:])


def test_poisson_batches_keep_to_few_widths_and_their_coins():
    offsets = np.array([0, 700, 1500])
    everything = np.ones(1500, dtype=bool)
    plan = BatchPlan(
        offsets=offsets,
        keep=everything,
        counted=everything,
        local=LocalSteps(),
        rng=RngTree(3),
        block_peers=16,
    )
    widths, joined = set(), np.zeros(1500)
    for t in range(400):
        batch = plan.poisson_batches(np.arange(2), t, 0.3)
        taken = np.where(batch.weights > 0, batch.index, -1)
        widths.add(taken.shape[1])
        for i, size in enumerate([700, 800]):
            rows = taken[i][taken[i] >= 0]
            assert len(set(rows.tolist())) == len(rows)
            assert ((offsets[i] <= rows) & (rows < offsets[i + 1])).all()
            assert set(batch.weights[i]) <= {0.0, 1 / (0.3 * size)}
            joined[rows] += 1
    assert len(widths) <= 6
    # 1500 shares of 400 coins: six standard deviations, confidence 1 - 1e-5.
    assert np.abs(joined / 400 - 0.3).max() < 6 * np.sqrt(0.3 * 0.7 / 400)
    alone = plan.poisson_batches(np.array([1]), 7, 0.3)
    both = plan.poisson_batches(np.arange(2), 7, 0.3)
    of_one = both.index[1][both.weights[1] > 0]
    np.testing.assert_array_equal(alone.index[0][alone.weights[0] > 0], of_one)


@pytest.mark.parametrize("kept", [1.0, 0.7])
@pytest.mark.parametrize(
    ("first", "counts"),
    [
        ([0, 0, 0, 0], [4, 4, 3, 1]),  # a whole epoch of peers 0 to 3, largest first
        ([5, 9, 1, 1], [2, 2, 1, 1]),  # somewhere within epochs
        ([2, 2, 2, 0], [7, 6, 2, 1]),  # over their ends
    ],
)
def test_several_steps_are_the_same_as_one_by_one(first, counts, kept):
    keep = np.random.default_rng(1).random(OFFSETS[-1]) < kept
    counted = keep | (np.arange(OFFSETS[-1]) % 9 == 0)
    peers = np.array([3, 0, 2, 1])
    first, counts = np.array(first), np.array(counts)
    together = list(plan(keep, counted).iter_step_batches(peers, first, counts))
    single = list(iter_batches(plan(keep, counted), peers, first, counts))
    assert len(together) == len(single) == counts.max()
    for a, b in zip(together, single, strict=True):
        np.testing.assert_array_equal(a.index, b.index)
        np.testing.assert_array_equal(a.weights, b.weights)


@pytest.mark.parametrize(("size", "count"), [(4, 1), (4, 2), (4, 3), (32, 1)])
@pytest.mark.parametrize("cuts", [range(4, 23, 4), [3, 4, 7, 8, 12, 16, 18, 20]])
@pytest.mark.parametrize("slots", [150, 2**15])  # some chunks; a whole epoch
def test_batches_that_are_looked_up_ahead_are_those_of_single_calls(
    monkeypatch, size, count, cuts, slots
):
    monkeypatch.setattr("dfl_unlearn.engine.kernels.batch_sampling._AHEAD", slots)
    offsets = np.cumsum([0, *(9 + i // 6 for i in range(23))])
    keep = np.arange(offsets[-1]) % 5 > 0
    given = {"offsets": offsets, "keep": keep, "counted": keep, "rng": RngTree(3)}
    local = LocalSteps(batch_size=size)
    ahead, single = (BatchPlan(**given, local=local, block_peers=4) for _ in range(2))
    for t in (0, 1, 2, 2, 7, 3):
        for peers in np.split(np.arange(23), cuts):
            counts = np.full(len(peers), count)
            found = ahead.iter_step_batches(peers, t * counts, counts)
            for s, batch in zip(range(count), found, strict=True):
                wanted = single.batch(peers, t * counts + s)
                np.testing.assert_array_equal(batch.index, wanted.index)
                np.testing.assert_array_equal(batch.weights, wanted.weights)


@pytest.mark.parametrize(
    ("batch_size", "most"), [(3, 1), (5, 1), (3, 3), (32, 1), (33, 1)]
)
@pytest.mark.parametrize("rows_each", [14, 15])
def test_a_chunks_weights_lie_alike_whatever_was_looked_up_with_them(
    batch_size, most, rows_each
):
    """Inner products, and so losses, have other last bits at odd places in memory."""
    keep = np.ones(9 * rows_each, dtype=bool)
    it = BatchPlan(
        offsets=np.arange(10) * rows_each,
        keep=keep,
        counted=keep,
        local=LocalSteps(batch_size=batch_size),
        rng=RngTree(5),
        block_peers=3,
    )
    for step in range(0, 4 - most, most):
        for peers in np.arange(9).reshape(3, 3):
            first = next(
                it.iter_step_batches(peers, np.full(3, step), np.full(3, most))
            )
            places = [row.ctypes.data // 8 % 2 for row in first.weights]
            assert places == [i * most * batch_size % 2 for i in range(3)]


def plans_with_and_without_planning(batch_size, steps, blocks=None):
    keep = np.arange(OFFSETS[-1]) % 5 > 0
    planned, plain = (
        BatchPlan(
            offsets=OFFSETS,
            keep=keep,
            counted=keep | (np.arange(len(keep)) % 2 == 0),
            local=LocalSteps(batch_size=batch_size, steps=steps),
            rng=RngTree(5),
            block_peers=4,
            blocks=blocks,
        )
        for _ in range(2)
    )
    plain._most_planned = 0
    return planned, plain


@pytest.mark.parametrize(("batch_size", "steps"), [(16, 2), (7, 3), (5, 1), (67, 2)])
@pytest.mark.parametrize("blocks", [None, np.array([2, 7])])
def test_planned_rounds_have_the_batches_and_alignment_of_single_ones(
    batch_size, steps, blocks
):
    planned, plain = plans_with_and_without_planning(batch_size, steps, blocks)
    for t in (*range(3, 40), 9, 8, 9, 10, 11):
        for peers in map(np.array, ([0, 1, 2], [3], [5, 4])):
            counts = np.full(len(peers), steps)
            found, wanted = (
                list(each.iter_step_batches(peers, t * counts, counts))
                for each in (planned, plain)
            )
            for a, b in zip(found, wanted, strict=True):
                np.testing.assert_array_equal(a.index, b.index)
                np.testing.assert_array_equal(a.weights, b.weights)
                for x, y in zip(a.weights, b.weights, strict=True):
                    assert (x.ctypes.data - y.ctypes.data) % 16 == 0
    assert planned.planned_steps(peers, 11 * steps, steps) is not None


def test_plans_grow_with_the_training_up_to_a_limit():
    planned, _ = plans_with_and_without_planning(1024, 100)
    assert planned._most_planned == 0
    planned, _ = plans_with_and_without_planning(64, 20)
    lengths = {}
    for t in range(50):
        planned.planned_steps(np.arange(6), 20 * t, 20)
        steps = planned._planned[0]
        lengths[steps.start // 20] = len(steps) // 20
    assert lengths == {0: 1, 1: 4, 5: 8, 13: 16, 29: 17, 46: 17}


@pytest.mark.parametrize("skip", [0, 3, 4, 21])
def test_uniforms_of_many_rounds_are_those_of_their_generators(skip):
    rng, rounds = RngTree("5/a"), range(7, 11)
    wanted = [
        rng.numpy("batch", who="block:2", round=t, skip=skip).random(9) for t in rounds
    ]
    found = rng.uniforms_by_round(rounds, 9, "batch", who="block:2", skip=skip)
    np.testing.assert_array_equal(found, wanted)
