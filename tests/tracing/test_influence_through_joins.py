"""Influence and replicas follow the joins of a run."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from dfl_unlearn import (
    DSgd,
    GradientTracking,
    LocalSteps,
    PeerData,
    SimulationConfig,
    errors,
    influence,
    simulate,
)
from dfl_unlearn.rng import RngTree
from dfl_unlearn.simulation.after_requests.light_cone import light_cone_peer_mask
from dfl_unlearn.tracing.exact_influence import track_influence, who_influenced
from dfl_unlearn.tracing.independent_trainings import retrain_replicas_from_scratch

DATA = PeerData.load("gaussian-classes", peers=4)
OTHER = PeerData.load("gaussian-classes", peers=40, seed=1)
CONFIG = SimulationConfig.plain(
    rounds=2, dtype="float64", local=LocalSteps(momentum=0.5)
)


def grown(config=CONFIG):
    """A path; peer 4 joins 3 after round 2, and 5 joins 0 and 4 after round 4."""
    run = simulate("path", DATA, "logistic", config).join(OTHER.local(0), [3]).train(2)
    return run.join(OTHER.local(1), [0, 4]).train(1)


def autograd_influence(run):
    """The Jacobian of the final models by every peer's weight, for full batches."""
    model, local = run.model, run.config.local

    def final(omega):
        x = model.init(run.rng).double().repeat(4, 1)
        for rounds, near, network in (
            (2, [3], run.joins[0].before),
            (2, [0, 4], run.joins[1].before),
            (1, [], run.topology),
        ):
            mixing, velocity = torch.tensor(network.weights.toarray()), 0
            for _ in range(rounds):
                gradients = [
                    omega[i]
                    * torch.func.grad(
                        lambda p, i=i: model.sample_losses(p, run.data.local(i)).mean()
                    )(row)
                    for i, row in enumerate(x)
                ]
                velocity = (
                    local.momentum * velocity + torch.stack(gradients) + model.l2 * x
                )
                x = mixing @ (x - local.learning_rate * velocity)
            x = torch.cat([x, x[near].mean(0, keepdim=True)]) if near else x
        return x

    ones = torch.ones(6, dtype=torch.float64)
    torch.testing.assert_close(final(ones), run.state.params)
    return torch.func.jacrev(final)(ones).numpy()


def test_exact_influence_is_the_derivative_of_the_whole_sequence():
    run = grown(replace(CONFIG, local=LocalSteps(momentum=0.5, batch_size=None)))
    expected = autograd_influence(run)
    for source in (0, 3, 4, 5):
        found = track_influence(run, source, vectors=True).vectors[-1]
        np.testing.assert_allclose(found, expected[..., source], atol=1e-12)
    credit = who_influenced(run, 5)
    np.testing.assert_allclose(
        credit.values, credit.direction @ expected[5], atol=1e-12
    )


@pytest.mark.parametrize("form", ["atc", "cta"])
@pytest.mark.parametrize("mode", ["exact", "leave_out", "mixing_power"])
def test_a_peer_has_and_receives_no_influence_before_it_joins(mode, form):
    run = grown(replace(CONFIG, trainer=DSgd(form=form)))
    own = influence(run, 4, mode=mode).norms
    assert not own[:2].any()
    assert own[2, 4] > 0
    assert not own[:3, 5].any()
    assert own[3, 5] > 0
    if form == "atc":
        assert np.array_equal(own[-1] > 0, light_cone_peer_mask(run, [4]))


def test_other_trainers_are_traced_by_leaving_out():
    run = grown(SimulationConfig.plain(rounds=2, trainer=GradientTracking()))
    assert influence(run, 4).mode == "leave_out"
    for mode in ("exact", "norm_bound"):
        with pytest.raises(errors.UnsupportedRequestError, match="joined"):
            influence(run, 4, mode=mode)


def test_the_replicas_of_an_audit_repeat_the_joins():
    runs = [grown(replace(CONFIG, seed=seed)) for seed in (0, 1)]
    found = retrain_replicas_from_scratch(runs[0], [RngTree(0), RngTree(1)])
    assert torch.equal(found.params, torch.stack([run.state.params for run in runs]))
