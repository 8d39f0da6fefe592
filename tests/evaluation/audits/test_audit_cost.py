"""An audit's memory and work stay small for models of realistic size."""

import tracemalloc

import torch

from dfl_unlearn import PeerData, simulate
from dfl_unlearn.evaluation.audits.distinguishers import (
    AdversaryKnowledge,
    count_distinguisher_errors,
)
from dfl_unlearn.evaluation.audits.references import retain_set_optimum
from dfl_unlearn.evaluation.audits.references.retain_set_optimum import (
    minimizer_or_fixed_point,
)


def test_the_projection_needs_no_matrix_of_all_pairs_of_parameters():
    noise = torch.Generator().manual_seed(0)
    reference, unlearned = torch.randn(2, 40, 8, 650, generator=noise).double()
    zero = torch.zeros(8, 650).double()
    known = AdversaryKnowledge(
        model=None, inputs=None, labels=None, target=zero, correction=zero, single=False
    )
    tracemalloc.start()
    try:
        (count,) = count_distinguisher_errors(
            known,
            reference,
            unlearned + 1,
            fitted=(20, 20),
            names=("projection",),
            delta=1e-5,
            gamma=1e-3,
        )
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert count.errors == (0, 0)
    assert peak < 8 * zero.numel() ** 2 / 2


def test_the_exact_target_takes_one_hessian_per_newton_step(monkeypatch):
    data = PeerData.load("gaussian-classes", peers=3)
    run = simulate("ring", data, "logistic", rounds=1)
    hessian, points = retain_set_optimum._dense_hessian, []

    def counted(objective, theta):
        points.append(theta)
        return hessian(objective, theta)

    monkeypatch.setattr(retain_set_optimum, "_dense_hessian", counted)
    minimizer_or_fixed_point(run, data, stacked=False)
    assert 1 < len(points) <= 12
