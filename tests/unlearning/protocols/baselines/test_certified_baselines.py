"""Certified removal and Langevin unlearning, for one model and with a server."""

import re
from dataclasses import replace

import pytest
import torch
from worlds import BOUND, asked_in, trained

from dfl_unlearn import PrivacyBudget, simulate, unlearn
from dfl_unlearn.accounting.noise.clip_and_add_noise import simulated_unit_noise
from dfl_unlearn.engine.rejected_attempts import Refusals
from dfl_unlearn.errors import (
    GroupPrivacyError,
    PrivacyBudgetExceededError,
    ResidualExceedsCapError,
    UnsupportedModelError,
)
from dfl_unlearn.evaluation.audits.audit import audit_epsilon
from dfl_unlearn.unlearning.protocols.baselines import certified_removal
from dfl_unlearn.unlearning.protocols.baselines.certified_removal import (
    CertifiedRemoval,
)
from dfl_unlearn.unlearning.protocols.baselines.dp_gossip import DpGossipBaseline
from dfl_unlearn.unlearning.protocols.baselines.langevin import Langevin

PRIVATE = "private, full batches"
centralized = pytest.mark.parametrize("network", ["single", "server"])


def case(setting, network):
    run = trained(setting, size=BOUND, network=network)
    return run.replaced(refusals=Refusals()), asked_in(setting, network)


@centralized
def test_the_gradient_on_what_is_kept_is_the_noise_that_was_charged(network):
    run, request = case("usual", network)
    outcome = unlearn(run, request, CertifiedRemoval(epsilon=0.1))
    claim, data = outcome.certificate, outcome.as_run().data
    theta = outcome.state.params[-1].clone().requires_grad_()
    losses = run.model.sample_losses(theta, data.store).view(data.n, -1)
    keep = torch.tensor(data.keep).view(data.n, -1)
    loss = ((losses * keep).sum(1) / keep.sum(1)).mean() + 0.05 * theta @ theta
    (entry,) = outcome.ledger.entries
    noise = claim.noise_std * simulated_unit_noise(entry, theta.shape, run.rng)
    left = torch.autograd.grad(loss, theta)[0] + noise
    assert left.norm() <= claim.delta * claim.sensitivity  # or stopping would show
    assert claim.sensitivity < noise.norm() / 30
    assert claim.status == entry.status == "certified_conditional"


def test_too_few_steps_are_refused_without_a_measured_number():
    with pytest.raises(ResidualExceedsCapError, match="most_steps") as refusal:
        unlearn(*case("usual", "single"), CertifiedRemoval(most_steps=1))
    assert refusal.value.evidence.split()[3] not in str(refusal.value)


def with_budget_for(rounds):
    """Return a case whose budget ends after so many further rounds."""
    run, request = case(PRIVATE, "server")
    further = unlearn(run, request, DpGossipBaseline(rounds=rounds)) if rounds else run
    ledger = run.ledger.fork()
    spent = further.ledger.public_epsilon("public", 1e-5)
    ledger.budget = PrivacyBudget(epsilon_max=spent)
    return run.replaced(ledger=ledger), request


def test_langevin_names_the_least_epsilon_that_the_budget_allows():
    run, request = with_budget_for(3)
    refusal = r"^epsilon: must be reached within the 3 further .*got 0\.01,"
    with pytest.raises(PrivacyBudgetExceededError, match=refusal) as caught:
        unlearn(run, request, Langevin(epsilon=0.01))
    least = float(re.search(r"raise epsilon to ([\d.]+),", str(caught.value))[1])
    assert unlearn(run, request, Langevin(epsilon=least)).cost.rounds == 3


def test_langevin_advises_no_other_epsilon_if_training_spent_the_budget():
    run, request = with_budget_for(0)
    with pytest.raises(PrivacyBudgetExceededError, match="sent; use dp-gossip"):
        unlearn(run, request, "langevin")
    assert unlearn(run, request, "dp-gossip").certificate.epsilon > 0


def test_a_network_with_a_hidden_layer_is_refused():
    run, request = case("usual", "server")
    run = simulate("server", run.data, "mlp", replace(run.config, rounds=1))
    with pytest.raises(UnsupportedModelError, match="non-convex"):
        unlearn(run, request, "certified-removal")


@centralized
def test_langevin_takes_the_fewest_rounds_that_prove_epsilon(network):
    run, request = case(PRIVATE, network)
    outcome = unlearn(run, request, Langevin(epsilon=0.3))
    fewer = outcome.cost.rounds - 1
    short = unlearn(run, request, DpGossipBaseline(rounds=fewer)).certificate
    assert outcome.certificate.epsilon <= 0.3 < short.epsilon
    assert outcome.certificate.status == "certified"
    with pytest.raises(GroupPrivacyError, match=f"got {fewer}, which reach 0.3"):
        unlearn(run, request, Langevin(epsilon=0.3, most_rounds=fewer))


@pytest.mark.long
@pytest.mark.statistical
@pytest.mark.parametrize(
    ("name", "setting", "network"),
    [
        ("certified-removal", "usual", "server"),
        pytest.param("certified-removal", "usual", "single", marks=pytest.mark.slow),
        pytest.param("langevin", PRIVATE, "server", marks=pytest.mark.slow),
        pytest.param("langevin", PRIVATE, "single", marks=pytest.mark.slow),
    ],
)
def test_an_audit_leaves_the_claim_and_refutes_both_controls(name, setting, network):
    result = audit_epsilon(*case(setting, network), name, replicas=120)
    assert [control.verdict for control in result.negative_controls] == ["refuted"] * 2
    assert (result.noise_holds, result.shift_holds) == (True, True)
    assert result.verdict == "consistent"


@pytest.mark.long
@pytest.mark.statistical
def test_a_removal_that_keeps_the_rows_is_refuted(monkeypatch):
    objective = certified_removal.network_objective
    monkeypatch.setattr(
        certified_removal, "network_objective", lambda run, _: objective(run)
    )
    result = audit_epsilon(
        *case("usual", "single"), "certified-removal", replicas=40, noise_check=False
    )
    assert result.verdict == "refuted"
