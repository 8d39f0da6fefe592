"""R2D certifies one ``huber-network``: the bound, its conditions, two worlds, an audit.

The rows lie near one direction and the first two have the other label. All slopes are
capped and most units saturated, so that the bound is nearly an equality.
"""

from dataclasses import replace
from fractions import Fraction
from functools import cache

import pytest
import torch
from worlds import published, watching

from dfl_unlearn import (
    AtPeer,
    ForgetRequest,
    LocalSteps,
    PeerData,
    R2d,
    RecordPlan,
    SimulationConfig,
    load_run,
    simulate,
    unlearn,
    zoo,
)
from dfl_unlearn.accounting.bounds.rewind_sensitivity import (
    _contraction_minus_one,
    trajectory_sensitivity,
)
from dfl_unlearn.accounting.noise.clip_and_add_noise import GaussianRelease
from dfl_unlearn.errors import SensitivityUnprovenError
from dfl_unlearn.evaluation.audits.audit import audit_epsilon
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.methods.rewind import certificate
from dfl_unlearn.unlearning.methods.rewind.rounding_error import training_rounding_bound

REQUEST = ForgetRequest.samples(peer=0, indices=[0, 1], request_id="r0")
CAP, RHO = 0.01, 0.01 / 4  # beta = 1 and 16 units
WEAK = {"regime": "weakly_convex"}


@cache
def trained(
    size=1.0, label=0, scale=1.0, public=True, peers=1, dtype="float64", **local
):
    """Train 8 steps on rows of norm ``scale``; ``size`` scales the first two."""
    generator = RngTree(0).torch("data-split")
    x = 0.05 * torch.randn(40, 8, generator=generator, dtype=torch.float64)
    x[:, 0] = 1.0
    x *= scale / x.norm(dim=1, keepdim=True)
    y = torch.ones(40, dtype=torch.int64)
    x[:2], y[:2] = size * x[:2], label
    data = PeerData.from_tensors(
        list(zip(x.chunk(peers), y.chunk(peers), strict=True)),
        test=(x[2:], y[2:]),
        num_classes=2,
        norm_bound=scale if public else None,
    )
    model = zoo.build(
        "huber-network",
        input_shape=(8,),
        num_classes=2,
        width=16,
        beta=1.0,
        init_std=20.0,
        slope_cap=CAP,
    )
    config = SimulationConfig.plain(
        rounds=8,
        dtype=dtype,
        evaluate_every=0,
        local=LocalSteps(**{"batch_size": None, "learning_rate": 8.0} | local),
        record=RecordPlan(parts=frozenset({"initial_state", "checkpoints"}), every=2),
    )
    return simulate("single" if peers == 1 else "complete", data, model, config)


def forget(run, reentry="requester", **fields):
    return unlearn(run, REQUEST, AtPeer(method=R2d(**fields), reentry=reentry))


def assumed(outcome):
    return {one.name: one for one in outcome.certificate.assumptions}


def understate_the_sensitivity(monkeypatch):
    right = certificate.trajectory_sensitivity
    monkeypatch.setattr(
        certificate, "trajectory_sensitivity", lambda **given: 0.4 * right(**given)
    )


@pytest.mark.parametrize("rewind", [0, 60, 119, 120])
@pytest.mark.parametrize("rho", [0.0, 1.875e-4, 0.1])
@pytest.mark.parametrize("rate", [1.0, 8.0, 8.0004])
def test_the_bound_is_its_recursion_rounded_up(rewind, rho, rate):
    eta, top = Fraction(rate), 0.25 + rho
    stretch, exact = max(1 + eta * Fraction(rho), eta * Fraction(top) - 1), 0
    for step in range(120):
        exact = stretch * exact + (step < 120 - rewind) * 2 * eta * Fraction(1, 2000)
    found = trajectory_sensitivity(
        rewind_steps=rewind,
        steps=120,
        learning_rate=rate,
        smoothness=top,
        gradient_bound=0.25,
        forget=120,
        samples=60000,
        weak_convexity=rho,
        **WEAK,
    )
    assert exact <= found <= exact * (1 + 1e-9)


def step_contraction(learning_rate, smoothness, regime, weak_convexity=None):
    """The Lipschitz constant of one step, from which the sensitivity is computed."""
    return 1 + _contraction_minus_one(
        learning_rate, smoothness, regime, 0.0, weak_convexity
    )


def test_a_step_that_is_too_long_or_an_unknown_rho_has_no_bound():
    with pytest.raises(SensitivityUnprovenError, match=r"2 / \(L - rho\) = 8 .*8.01"):
        step_contraction(
            learning_rate=8.01, smoothness=0.35, weak_convexity=0.1, **WEAK
        )
    with pytest.raises(SensitivityUnprovenError, match="weak_convexity: must be known"):
        step_contraction(learning_rate=1.0, smoothness=0.35, **WEAK)


def test_a_real_step_stretches_distances_by_the_whole_factor():
    run = trained()
    batch = run.data.store.inputs[2:3], run.data.store.labels[2:3]
    apart = torch.zeros(16, 8, dtype=torch.float64)
    apart[0] = 1e-3 * batch[0][0]  # 0 is a stationary point
    apart = apart.flatten()
    after = apart - 8.0 * torch.func.grad(run.model.loss)(apart, batch)
    factor = step_contraction(
        learning_rate=8.0, smoothness=0.25 + RHO, weak_convexity=RHO, **WEAK
    )
    assert float(after.norm() / apart.norm()) == pytest.approx(factor, rel=1e-12)
    assert factor == pytest.approx(1.02)


@pytest.mark.parametrize(("scale", "rate"), [(1.0, 8.0), (2.0, 2.0)])
def test_the_network_is_certified_by_a_bound_that_is_nearly_reached(scale, rate):
    run = trained(scale=scale, learning_rate=rate)
    with watching() as seen:
        outcome = forget(run)
    assert outcome.certificate.status == "certified"
    assert assumed(outcome)["regime"].value == "weakly_convex"
    rho = assumed(outcome)["weak convexity (rho)"].value
    assert rho == pytest.approx(RHO * scale**2)
    ((plain, bound, _),) = seen.releases
    assert bound == pytest.approx(4 * CAP * scale / (40 * rho) * (1.02**8 - 1.02**4))
    retrained = unlearn(run, REQUEST, "retrain").state.params[0]
    assert 0.75 * bound < float((plain - retrained).norm()) <= bound


def test_rounding_is_bounded_and_checked():
    runs = [trained(dtype=dtype) for dtype in ("float32", "float64")]
    bound = training_rounding_bound(
        model=runs[0].model,
        dtype=torch.float32,
        start_norm=float(runs[0].record.initial.norm()),
        steps=8,
        learning_rate=8.0,
        smoothness=0.25 + RHO,
        gradient_bound=CAP,
        rows=40,
        decay=0.0,
        clipped=False,
        weak_convexity=RHO,
        **WEAK,
    )
    assert bound.proven
    error = float((runs[0].state.params - runs[1].state.params).norm())
    assert 0 < error <= bound.distance / 2
    outcome = forget(runs[0])
    assert outcome.certificate.status == "heuristic"
    assert assumed(outcome)["rounding of training"].state == "violated"


def rounding(**changed):
    """Return the bound for weights of norm 100 and 8 steps with eta L = 1/2."""
    fields = {
        "model": trained().model,
        "dtype": torch.float64,
        "start_norm": 100.0,
        "steps": 8,
        "learning_rate": 2.0,
        "smoothness": 0.25,
        "gradient_bound": CAP,
        "rows": 40,
        "decay": 0.0,
        "clipped": False,
        "weak_convexity": RHO,
    }
    return training_rounding_bound(**fields | WEAK | changed)


@pytest.mark.parametrize(
    ("decay", "inverted", "error"), [(0.0, 0, 0.0), (0.01, 0, 0.0), (0.0, 4, 0.5)]
)
def test_the_bound_on_rounding_is_that_of_the_derivation(decay, inverted, error):
    r, c = 1.01 * (100 + error + 8 * 2 * CAP), 1 + 2 * RHO
    step = 2**-53 * (136 * 0.5 * r + 80 * 2 * (CAP + decay * r) + 4 * r)
    growth = sum(c**i for i in range(8))
    growth += c**inverted * sum(2**i for i in range(1, inverted + 1))
    found = rounding(decay=decay, inverted_steps=inverted, start_error=error)
    assert found.distance == pytest.approx(2 * step * growth, rel=1e-9, abs=0)
    assert found.proven


def test_errors_that_may_outgrow_the_bound_on_the_weights_are_not_proven():
    assert rounding(dtype=torch.float32, steps=2000).proven
    assert not rounding(dtype=torch.float32, steps=4000).proven


def test_rounding_that_is_too_small_to_list_is_still_added():
    bound = rounding()
    assert bound.add_to_sensitivity(1.0) == (1.0 + bound.distance, [])
    assert 1.0 + bound.distance > 1.0


def test_a_reconstructed_checkpoint_adds_the_rounding_of_the_inverted_steps():
    run = trained(learning_rate=3.5)
    stored, undone = (
        forget(run, start=start, start_error=1e-8).certificate
        for start in ("checkpoint", "proximal")
    )
    assert undone.status == "certified"
    r, product = 1.01 * (run.record.initial.norm() + 8 * 3.5 * CAP), 3.5 * (0.25 + RHO)
    step = 2**-53 * float(136 * product * r + 80 * 3.5 * CAP + 4 * r)
    error = 1e-8 + 2 * step * sum((1 - product) ** -i for i in range(1, 5))
    added = undone.sensitivity - stored.sensitivity
    assert added == pytest.approx((1 + 3.5 * RHO) ** 4 * error, rel=1e-6)


@pytest.mark.parametrize(
    ("training", "method", "regime", "status"),
    [
        ({"clip_norm": 2 * CAP}, {}, "weakly_convex", "certified"),
        ({"clip_norm": CAP / 2}, {}, "nonconvex", "certified"),
        ({"learning_rate": 9.0}, {}, "nonconvex", "certified"),
        ({"weight_decay": 0.01}, {}, "nonconvex", "certified"),
        ({}, {"bound": "published"}, "nonconvex", "certified"),
        ({"public": False}, {}, "weakly_convex", "certified_conditional"),
        ({"public": False, "size": 3.0}, {}, "weakly_convex", "heuristic"),
        ({"batch_size": 8}, {}, "weakly_convex", "heuristic"),
        ({"momentum": 0.5}, {}, "weakly_convex", "heuristic"),
        ({"learning_rate": 1.0}, {"regime": "convex"}, "convex", "heuristic"),
        ({"peers": 2}, {}, "nonconvex", "heuristic"),
    ],
)
def test_regime_and_status_follow_the_training(training, method, regime, status):
    outcome = forget(trained(**training), **method)
    assert assumed(outcome)["regime"].value == regime
    assert outcome.certificate.status == status


def test_a_network_of_peers_never_gets_the_weakly_convex_bound():
    run = trained(peers=2)
    assert assumed(forget(run, "rewind_network"))["regime"].value == "nonconvex"
    for reentry in ("requester", "rewind_network"):
        with pytest.raises(SensitivityUnprovenError, match="without gossip"):
            forget(run, reentry, **WEAK)


def test_the_regime_is_refused_where_it_is_not_proven():
    with pytest.raises(SensitivityUnprovenError, match="or clipping"):
        forget(trained(clip_norm=CAP / 2), **WEAK)
    with pytest.raises(
        SensitivityUnprovenError, match="learning_rate: must be at most"
    ):
        forget(trained(learning_rate=9.0), **WEAK)


def test_a_stored_run_has_the_same_certificate(tmp_path):
    run = trained()
    simulate(run.topology, run.data, run.model, run.config, folder=tmp_path / "run")
    first, again = forget(run), forget(load_run(tmp_path / "run", data=run.data))
    assert again.certificate.to_json() == first.certificate.to_json()
    assert torch.equal(again.state.params, first.state.params)


def test_the_network_behaves_like_its_linearization():
    run = trained()
    start, end = run.record.initial[0], run.state.params[0]
    x = run.data.test.inputs
    at = start.clone().requires_grad_()
    slopes = torch.autograd.functional.jacobian(lambda w: run.model.outputs(w, x), at)
    linear = slopes @ (end - start)
    torch.testing.assert_close(run.model.outputs(end, x), linear, rtol=0.02, atol=0)


def two_worlds_apart(**other):
    """Check that two worlds publish the same; return their distance in shifts."""
    found = []
    for run in (trained(), trained(**other)):
        with watching() as seen:
            outcome = forget(run)
        assert outcome.certificate.status == "certified"
        found.append((published(outcome, seen), *seen.releases[0]))
    (told, here, shift, noise), (also, there, _, same) = found
    assert told == also
    assert torch.equal(noise, same)
    return float((here - there).norm()) / shift


@pytest.mark.parametrize(
    "other", [{"label": 1}, {"size": 0.0}, {"size": 0.01}, {"size": -1.0, "label": 1}]
)
def test_two_worlds_that_differ_in_the_forgotten_rows_look_alike(other):
    assert 0 < two_worlds_apart(**other) <= 2


def test_two_worlds_expose_an_understated_sensitivity(monkeypatch):
    understate_the_sensitivity(monkeypatch)
    assert two_worlds_apart(label=1) > 2


def audit(**options):
    protocol = AtPeer(method=R2d())
    return audit_epsilon(trained(), REQUEST, protocol, replicas=60, **options)


@pytest.mark.slow
def test_the_audit_accepts_the_certificate():
    found = audit()
    assert found.claim.nominal is False
    assert found.verdict == "consistent"
    assert found.noise_holds
    assert 0.75 < found.shift_measured / found.claim.sensitivity <= 1
    assert [one.verdict for one in found.negative_controls] == ["refuted", "refuted"]


@pytest.mark.slow
def test_the_audit_refutes_an_understated_sensitivity(monkeypatch):
    understate_the_sensitivity(monkeypatch)
    found = audit(noise_check=False)
    assert found.verdict == "refuted"
    assert found.shift_holds is False


@pytest.mark.slow
def test_the_audit_refutes_half_of_the_noise(monkeypatch):
    release = GaussianRelease.__call__

    def halved(self, value, **rest):
        return release(replace(self, noise_std=self.noise_std / 2), value, **rest)

    monkeypatch.setattr(GaussianRelease, "__call__", halved)
    assert audit().verdict == "refuted"
