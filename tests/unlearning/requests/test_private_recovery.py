"""Recovery rounds after private training are charged, also under faults."""

import pytest

from dfl_unlearn import (
    DpGossip,
    FaultPlan,
    ForgetRequest,
    NewtonFisher,
    PeerData,
    SimulationConfig,
    simulate,
    unlearn,
)
from dfl_unlearn.accounting.mechanisms import SampledGaussianMechanism
from dfl_unlearn.engine.failures.fault_models import MessageLoss


@pytest.mark.parametrize("faults", [(), (MessageLoss(p=0.1),)])
def test_private_recovery_rounds_enter_the_ledger(faults):
    plan = FaultPlan(models=faults)
    config = SimulationConfig.plain(rounds=5, trainer=DpGossip(rate=0.5), faults=plan)
    run = simulate(
        "ring", PeerData.load("gaussian-classes", peers=4), "logistic", config
    )
    request = ForgetRequest.samples(1, [0, 1])
    outcome = unlearn(run, request, NewtonFisher(recovery_rounds=3))
    mechanisms = [entry.mechanism for entry in outcome.ledger.entries]
    steps = [m.steps for m in mechanisms if isinstance(m, SampledGaussianMechanism)]
    assert sum(steps) == 5 + 3
