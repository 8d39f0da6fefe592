"""Audits of linearized networks, of Langevin rounds and of a certified restart.

Each holds at confidence 0.999, and refutes both of its controls.
"""

from dataclasses import replace

import pytest
from noise_audit import audit_noise_std
from worlds import BOUND, REQUEST, trained

from dfl_unlearn import NewtonFisher, simulate
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.evaluation.audits.audit import audit_epsilon
from dfl_unlearn.models.linearize import linearized
from dfl_unlearn.models.zoo import mlp
from dfl_unlearn.unlearning.protocols import noisy_fine_tune
from dfl_unlearn.unlearning.protocols.baselines import dp_gossip_certificate, langevin
from dfl_unlearn.unlearning.protocols.baselines.dp_gossip import DpGossipBaseline
from dfl_unlearn.unlearning.protocols.noisy_fine_tune import NoisyFineTune

pytestmark = [pytest.mark.long, pytest.mark.statistical]
NETWORK = mlp((4,), 3, hidden=(8,))
EVERY_PEER = NoisyFineTune(
    rounds=1, reference="retrained", noise_placement="every_peer"
)
CASES = {
    "linearized": ("usual", True, NewtonFisher(recovery_rounds=0)),
    "langevin": ("private, full batches", None, DpGossipBaseline(rounds=3)),
    "langevin, linearized": ("private, full batches", True, DpGossipBaseline(rounds=3)),
    "restart": ("usual", False, NoisyFineTune(rounds=1)),
    "restart, every peer": ("usual", False, EVERY_PEER),
}
SLOW = {"linearized", "langevin", "langevin, linearized", "restart, every peer"}


def case(name):
    setting, linear, protocol = CASES[name]
    run = trained(setting, size=BOUND)
    if linear is not None:
        model = linearized(NETWORK, l2=0.3, bound=1.2) if linear else NETWORK
        config = replace(run.config, rounds=3, kernel="vmap" if linear else "auto")
        run = simulate("ring", run.data, model, config)
    return run, REQUEST, protocol


@pytest.mark.parametrize(
    "name",
    [pytest.param(n, marks=pytest.mark.slow if n in SLOW else ()) for n in CASES],
)
def test_the_claim_stands_and_both_controls_fall(name):
    result = audit_epsilon(*case(name), replicas=120)
    assert [control.verdict for control in result.negative_controls] == ["refuted"] * 2
    assert (result.noise_holds, result.shift_holds) == (True, True)
    assert result.verdict == "consistent"


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_every_request_has_noise_of_its_own(name):
    assert audit_noise_std(*case(name)).verdict == "consistent"


def test_a_restart_that_does_not_clip_is_refuted(monkeypatch):
    monkeypatch.setattr(noisy_fine_tune, "project_ball_", lambda *_: None)
    result = audit_epsilon(*case("restart"), replicas=40, noise_check=False)
    assert result.verdict == "refuted"


def test_langevin_rounds_that_claim_a_tenth_of_the_shift_are_refuted(monkeypatch):
    shift = langevin.last_iterate_sensitivity
    monkeypatch.setattr(
        langevin, "last_iterate_sensitivity", lambda **given: shift(**given) / 10
    )
    result = audit_epsilon(*case("langevin"), replicas=40, noise_check=False)
    assert result.verdict == "refuted"


@pytest.mark.slow
@pytest.mark.parametrize(("factor", "verdict"), [(1, "consistent"), (2, "refuted")])
def test_default_dp_gossip_must_state_its_true_noise(factor, verdict, monkeypatch):
    certify = dp_gossip_certificate.certify
    monkeypatch.setattr(
        dp_gossip_certificate,
        "certify",
        lambda noise_std, **rest: certify(noise_std=factor * noise_std, **rest),
    )
    run, request, _ = case("langevin")
    assert audit_epsilon(run, request, "dp-gossip", replicas=120).verdict == verdict


def test_an_audit_of_dp_gossip_asks_for_full_batches():
    run, request, _ = case("langevin")
    config = replace(run.config, trainer=replace(run.config.trainer, rate=0.5))
    run = simulate("ring", run.data, run.model, config)
    with pytest.raises(UnsupportedRequestError, match=r"rate=0\.5; train with rate=1"):
        audit_epsilon(run, request, "dp-gossip", replicas=40)
