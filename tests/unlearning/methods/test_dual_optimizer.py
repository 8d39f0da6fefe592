import itertools

import numpy as np
import pytest
import torch
from oracles.dual_optimizers import adam

from dfl_unlearn.errors import InvalidArgumentError, InvalidHyperparameterError
from dfl_unlearn.unlearning.methods.dual_optim_optimizers import (
    DecoupledAdam,
    DualOptimizer,
    stochastic_round_bfloat16,
)
from dfl_unlearn.unlearning.single_model.optimizers import LocalOptimizer

# Oracle O5: forget, retain, forget, retain from (1, -2) at rate 0.1.
START = (1.0, -2.0)
GRADIENTS = [
    ("forget", (10.0, -4.0)),
    ("retain", (-1.0, 0.5)),
    ("forget", (8.0, -3.0)),
    ("retain", (-1.2, 0.4)),
]
ADAM = LocalOptimizer(kind="adam", learning_rate=0.1)
ADAMW = LocalOptimizer(kind="adamw", learning_rate=0.1, weight_decay=0.05)
SGD = LocalOptimizer(learning_rate=0.1, momentum=0.9)


def leaf(dtype=torch.float64, values=START):
    return torch.tensor(values, dtype=dtype, requires_grad=True)


def walk(dual, p, gradients=GRADIENTS):
    """Take the steps; the parameters after each."""
    path = []
    for who, gradient in gradients:
        p.grad = torch.tensor(gradient, dtype=p.dtype)
        getattr(dual, who).step()
        path.append(p.detach().clone())
    return torch.stack(path)


def one(optimizer, p, gradients=GRADIENTS):
    """The same gradients through one optimizer of torch."""
    path = []
    for _, gradient in gradients:
        p.grad = torch.tensor(gradient, dtype=p.dtype)
        optimizer.step()
        path.append(p.detach().clone())
    return torch.stack(path)


def pair(p, forget, retain):
    return DualOptimizer([p], forget.build(p), retain.build(p))


def random_steps(count=40, size=7, seed=0):
    rng = np.random.default_rng(seed)
    return [
        (("forget", "retain")[k % 2], tuple(rng.standard_normal(size) * 3.0**-k))
        for k in range(count)
    ]


def test_shared_adam_ends_at_the_oracle():
    p = leaf()
    end = walk(DecoupledAdam([p], ADAM, ADAM, decouple_m=False, decouple_v=False), p)
    np.testing.assert_allclose(end[-1], (0.7088195156, -1.7135659925), rtol=1e-9)


def test_two_adams_pass_the_oracle():
    p = leaf()
    expected = [
        (0.9000000001, -1.90000000025),
        (0.9999999991, -1.99999999825),
        (0.9011874188, -1.9017424904),
        (1.0012487293, -2.0005550686),
    ]
    np.testing.assert_allclose(walk(pair(p, ADAM, ADAM), p), expected, rtol=1e-9)


def test_adam_and_momentum_pass_the_oracle():
    p = leaf()
    expected = [
        (0.9000000001, -1.90000000025),
        (1.0000000001, -1.95000000025),
        (0.9011874198, -1.8517424924),
        (1.1111874198, -1.9367424924),
    ]
    np.testing.assert_allclose(walk(pair(p, ADAM, SGD), p), expected, rtol=1e-9)


def test_shared_momentum_passes_the_oracle():
    p = leaf()
    expected = [(0, -1.6), (-0.8, -1.29), (-2.32, -0.711), (-3.568, -0.2299)]
    np.testing.assert_allclose(one(SGD.build(p), p), expected, rtol=1e-9, atol=1e-15)


@pytest.mark.parametrize("own_m", [False, True])
@pytest.mark.parametrize("own_v", [False, True])
def test_each_ablation_is_the_second_implementation(own_m, own_v):
    p, steps = leaf(values=[1.0] * 7), random_steps()
    joint = [name for name, own in (("m", own_m), ("v", own_v)) if not own]
    path = walk(
        DecoupledAdam([p], ADAM, ADAM, decouple_m=own_m, decouple_v=own_v), p, steps
    )
    expected = adam([1.0] * 7, steps, joint=joint)
    np.testing.assert_allclose(path, expected, rtol=1e-10)


def test_the_four_ablations_differ():
    ends = []
    for own_m, own_v in itertools.product([False, True], repeat=2):
        p = leaf()
        dual = DecoupledAdam([p], ADAM, ADAM, decouple_m=own_m, decouple_v=own_v)
        ends.append(walk(dual, p)[-1])
    assert all((a - b).abs().max() > 1e-3 for a, b in itertools.combinations(ends, 2))


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize(
    "spec",
    [
        ADAM,
        ADAMW,
        LocalOptimizer(
            kind="adam",
            learning_rate=0.03,
            weight_decay=0.1,
            betas=(0.8, 0.99),
            eps=1e-6,
        ),
    ],
)
def test_sharing_both_moments_is_torch_bit_for_bit(spec, dtype):
    steps = random_steps()
    a, b = leaf(dtype, [1.0] * 7), leaf(dtype, [1.0] * 7)
    dual = DecoupledAdam([a], spec, spec, decouple_m=False, decouple_v=False)
    assert torch.equal(walk(dual, a, steps), one(spec.build(b), b, steps))


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("retain", [ADAM, ADAMW])
def test_sharing_no_moment_is_two_of_torch_bit_for_bit(retain, dtype):
    steps = random_steps()
    a, b = leaf(dtype, [1.0] * 7), leaf(dtype, [1.0] * 7)
    dual = DecoupledAdam([a], ADAMW, retain)
    assert torch.equal(walk(dual, a, steps), walk(pair(b, ADAMW, retain), b, steps))


@pytest.mark.parametrize("own_m", [False, True])
@pytest.mark.parametrize("own_v", [False, True])
@pytest.mark.parametrize("state_dtype", ["params", "bfloat16"])
def test_the_moments_have_the_stated_type_and_number(own_m, own_v, state_dtype):
    p = leaf(torch.float32)
    dual = DecoupledAdam(
        [p],
        ADAM,
        ADAMW,
        decouple_m=own_m,
        decouple_v=own_v,
        state_dtype=state_dtype,
        generator=torch.Generator().manual_seed(1),
    )
    walk(dual, p)
    assert dual.optimizer_floats == (2 + own_m + own_v) * 2
    (kept,) = dual.forget.state.values()
    kind = torch.float32 if state_dtype == "params" else torch.bfloat16
    assert kept["m"].dtype == kept["v"].dtype == kind


@pytest.mark.parametrize(
    ("forget", "retain", "floats"), [(ADAM, SGD, 3), (ADAM, ADAM, 4), (SGD, SGD, 2)]
)
def test_the_memory_of_two_optimizers_is_theirs_together(forget, retain, floats):
    p = leaf()
    dual = pair(p, forget, retain)
    walk(dual, p)
    assert dual.optimizer_floats == floats * 2
    assert forget.state_floats(2) + retain.state_floats(2) == floats * 2


def test_parts_that_do_not_belong_together_are_refused():
    p, q = leaf(), leaf()
    adam_p, sgd_q = ADAM.build(p), SGD.build(q)
    with pytest.raises(InvalidArgumentError, match="retain: must hold the 1 tensors"):
        DualOptimizer([p], adam_p, sgd_q)
    with pytest.raises(InvalidArgumentError, match="got the same object"):
        DualOptimizer([p], adam_p, adam_p)
    with pytest.raises(InvalidHyperparameterError, match=r"retain_optimizer: .*'sgd'"):
        DecoupledAdam([p], ADAM, SGD)
    other = LocalOptimizer(kind="adam", betas=(0.8, 0.999))
    with pytest.raises(InvalidHyperparameterError, match=r"got 0\.9 and 0\.8"):
        DecoupledAdam([p], ADAM, other, decouple_m=False)
    DecoupledAdam([p], ADAM, other, decouple_v=False)
    with pytest.raises(InvalidHyperparameterError, match="generator"):
        DecoupledAdam([p], ADAM, ADAM, state_dtype="bfloat16")


def test_rounding_to_bfloat16_keeps_what_it_has_and_takes_neighbours():
    draws = torch.Generator().manual_seed(0)
    has = torch.tensor([0.0, 1.0, -2.5, 3e-20])
    has = has.bfloat16().float()
    assert torch.equal(stochastic_round_bfloat16(has, draws).float(), has)
    value = torch.full((1000,), -1.001)
    found = set(stochastic_round_bfloat16(value, draws).float().tolist())
    assert found == {-1.0, -1.0078125}


@pytest.mark.statistical
def test_rounding_to_bfloat16_has_no_bias():
    # 4 standard errors: fails by chance once in 16,000 draws of the fixed seed.
    draws = torch.Generator().manual_seed(1)
    value, runs = torch.tensor([1.001, -3.3, 1e-4]), 40_000
    many = value.expand(runs, 3)
    mean = stochastic_round_bfloat16(many, draws).double().mean(0)
    error = value.abs() * 2**-8 / runs**0.5
    assert ((mean - value).abs() < 4 * error).all()
    assert ((many.bfloat16().double().mean(0) - value).abs() > 4 * error).any()


def test_a_second_moment_in_bfloat16_does_not_stall():
    p = leaf(torch.float32, [0.0] * 400)
    slow = LocalOptimizer(kind="adam", learning_rate=1e-6)
    draws = torch.Generator().manual_seed(0)
    dual = DecoupledAdam([p], slow, slow, state_dtype="bfloat16", generator=draws)
    nearest = torch.tensor(0.0, dtype=torch.bfloat16)
    for _ in range(3000):
        p.grad = torch.ones(400)
        dual.forget.step()
        nearest = (0.999 * nearest.float() + 0.001).bfloat16()
    exact = 1 - 0.999**3000
    assert dual.forget.state[p]["v"].float().mean() == pytest.approx(exact, rel=0.02)
    assert nearest.float() < 0.6 * exact  # what rounding to the nearest would do
