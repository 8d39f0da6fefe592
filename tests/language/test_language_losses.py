"""Objectives for language models against values that were computed elsewhere."""

import math

import pytest
import torch

from dfl_unlearn.language.texts import IGNORED, Encoded
from dfl_unlearn.language.training.losses import (
    answer_cross_entropy,
    answer_kl_divergence,
    dpo,
    hidden_state_mse,
    npo,
    sim_npo,
)


def one(value):
    return torch.tensor([value], dtype=torch.float64)


@pytest.mark.parametrize(
    ("gain", "beta", "expected"),
    [
        (0, 0.1, 13.862943611198906),
        (0, 1, 1.3862943611198906),
        (-3, 0.1, 11.087104889370544),
        (2, 0.1, 15.962777387631837),
        (-3, 1, 0.09717470314748412),
    ],
)
def test_npo(gain, beta, expected):
    assert float(npo(one(gain), one(0), beta)) == pytest.approx(expected, abs=1e-9)


@pytest.mark.parametrize(
    ("beta", "weight"),
    [(0.1, 0.851114966376682), (1, 0.0948517463551336), (0.001, 0.998500001)],
)
def test_npo_is_ascent_that_slows_down(beta, weight):
    now = one(-3).requires_grad_()
    (slope,) = torch.autograd.grad(npo(now, one(0), beta), now)
    assert float(slope) == pytest.approx(weight, abs=1e-9)
    apart = float(npo(one(-3), one(0), 1e-3)) - 2 * math.log(2) / 1e-3
    assert apart == pytest.approx(-2.997750, abs=1e-6)


def test_dpo_in_both_normalizations():
    assert float(dpo(one(0), one(0), 0.1, "textbook")) == pytest.approx(math.log(2))
    found = [
        float(dpo(one(1), one(-2), 0.1, way)) for way in ("unlearning", "textbook")
    ]
    assert found == pytest.approx([11.087104889370544, 0.554355244468527], abs=1e-9)


@pytest.mark.parametrize(
    ("loss", "beta", "margin", "expected"),
    [
        (0.5, 4.5, 0, 0.0445362484074432),
        (0, 4.5, 0, 0.3080654135821979),
        (0.5, 2.5, 0.5, 0.5545177444479562),
    ],
)
def test_sim_npo(loss, beta, margin, expected):
    assert float(sim_npo(one(loss), beta, margin)) == pytest.approx(expected, abs=1e-9)


def batch_of(labels, longer=0):
    labels = torch.tensor(labels)
    labels = torch.nn.functional.pad(labels, (0, longer), value=IGNORED)
    lengths = torch.full((len(labels),), labels.shape[1] - longer)
    return Encoded(ids=labels.clamp(min=0), labels=labels, lengths=lengths)


BEFORE = torch.tensor([[[2, 1, 0, -1], [0, 0, 0, 0], [1, 3, -2, 0.5]]]).double()
NOW = torch.tensor([[[0, 2, 1, -1], [1, -1, 0, -1], [0, 1, 2, 0.5]]]).double()


def test_the_divergence_is_a_mean_over_answers():
    every = batch_of([[IGNORED, 1, 2, 3]])
    assert float(answer_kl_divergence(BEFORE, NOW, every)) == pytest.approx(
        0.795794853916369
    )
    last = batch_of([[IGNORED, IGNORED, IGNORED, 3]])
    assert float(answer_kl_divergence(BEFORE, NOW, last)) == pytest.approx(
        1.0660658308527566
    )
    assert float(answer_kl_divergence(NOW, NOW, every)) == 0


def test_padding_changes_nothing():
    short, long = batch_of([[IGNORED, 1, 2, 3]]), batch_of([[IGNORED, 1, 2, 3]], 5)
    pad = (0, 0, 0, 5)
    wide = [torch.nn.functional.pad(x, pad, value=7.0) for x in (BEFORE, NOW)]
    assert answer_kl_divergence(BEFORE, NOW, short) == answer_kl_divergence(*wide, long)
    assert answer_cross_entropy(NOW, short) == answer_cross_entropy(wide[1], long)
    hidden = torch.randn(1, 4, 6, dtype=torch.float64)
    padded = torch.nn.functional.pad(hidden, pad, value=9.0)
    zero = torch.zeros(6).double()
    torch.testing.assert_close(
        hidden_state_mse(hidden, zero, short), hidden_state_mse(padded, zero, long)
    )
