"""Requests chosen after looking: their guarantee is conditional."""

from dataclasses import replace

import pytest
from networks import blobs

from dfl_unlearn.accounting.certificate import ADAPTIVE
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.engine.record.plan import RecordPlan
from dfl_unlearn.engine.trainers.dp_gossip import DpGossip
from dfl_unlearn.simulation.simulator import simulate
from dfl_unlearn.unlearning.apply import unlearn
from dfl_unlearn.unlearning.protocols.newton.newton_fisher import NewtonFisher
from dfl_unlearn.unlearning.protocols.retrain import Retrain
from dfl_unlearn.unlearning.protocols.rr_du.protocol import RrDu

DATA = blobs([12, 9, 9, 10])
TOLD = NewtonFisher(disclose_m=True)
WALK = RrDu(public_radius=0.25, hops=40, disclose_m=True)
CHOSEN = ForgetRequest.samples(peer=1, indices=[3], adaptive=True)


@pytest.fixture(scope="module")
def plain():
    config = SimulationConfig.plain(
        rounds=6,
        local=LocalSteps(batch_size=5),
        evaluate_every=0,
        record=RecordPlan.for_protocols(RrDu),
    )
    return simulate("ring", DATA, "logistic", config)


@pytest.fixture(scope="module")
def private():
    config = SimulationConfig.plain(
        rounds=20,
        trainer=DpGossip(noise_multiplier=2.0, rate=0.1),
        evaluate_every=0,
    )
    return simulate("ring", DATA, "logistic", config)


@pytest.mark.parametrize("protocol", [TOLD, WALK], ids=["newton", "walk"])
def test_a_chosen_request_is_conditional_with_the_fixed_reason(plain, protocol):
    outcome = unlearn(plain, CHOSEN, protocol)
    fixed = unlearn(plain, replace(CHOSEN, adaptive=False), protocol)
    assert outcome.certificate.status == "certified_conditional"
    assert outcome.certificate.reasons[-1] == ADAPTIVE
    assert ADAPTIVE == (
        "request may depend on released models: the guarantee covers requests fixed in "
        "advance only"
    )
    assert "adaptive requests: requests chosen" in outcome.certificate.to_text()
    assert outcome.certificate.epsilon == fixed.certificate.epsilon
    assert {e.status for e in outcome.ledger.entries} == {"certified_conditional"}


def test_retraining_a_chosen_request_is_conditional_even_after_private_training(
    plain, private
):
    fresh = Retrain(coupled=False, seed_offset=1)
    for run, protocol in ((plain, Retrain()), (private, fresh)):
        certificate = unlearn(run, CHOSEN, protocol).certificate
        assert certificate.status == "certified_conditional"
        assert certificate.reasons == (ADAPTIVE,)


@pytest.mark.parametrize("protocol", [NewtonFisher(), TOLD], ids=["default", "told"])
def test_private_training_does_not_lift_the_condition(private, protocol):
    certificate = unlearn(private, CHOSEN, protocol).certificate
    assert certificate.status == "certified_conditional"
    assert (certificate.reasons, certificate.epsilon) == ((ADAPTIVE,), 1.0)
