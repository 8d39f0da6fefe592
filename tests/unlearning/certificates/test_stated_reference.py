"""The first lines of a certificate name what the outcome is compared with."""

from dataclasses import replace

import pytest
import torch

from dfl_unlearn import (
    ForgetRequest,
    LocalSteps,
    PeerData,
    SimulationConfig,
    simulate,
    unlearn,
)
from dfl_unlearn.accounting.certificate import EMPTY_POSITIONS, NEVER_HAD, Certificate

X = torch.rand(3, 12, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(12) % 2
REQUEST = ForgetRequest.samples(2, range(6, 12))


def trained(batch_size, last=12):
    peers = [(X[0], Y), (X[1], Y), (X[2, :last], Y[:last])]
    data = PeerData.from_tensors(peers, peers[0], feature_bound=1.0)
    local = LocalSteps(batch_size=batch_size, epochs=1)
    return simulate("ring", data, "logistic", SimulationConfig(rounds=4, local=local))


@pytest.mark.parametrize(
    ("batch_size", "normalization", "reference"),
    [
        (None, {}, NEVER_HAD),
        (3, {}, EMPTY_POSITIONS),
        (None, {"normalization": "fixed"}, EMPTY_POSITIONS),
    ],
)
def test_retraining_claims_a_run_that_never_had_the_samples_only_if_it_is_one(
    batch_size, normalization, reference
):
    request = replace(REQUEST, **normalization)
    outcome = unlearn(trained(batch_size), request, "retrain")
    never = trained(batch_size, last=6).state.params
    same = torch.allclose(outcome.state.params, never, atol=1e-6)
    assert same == (reference == NEVER_HAD)
    assert outcome.certificate.status == "exact"
    assert outcome.certificate.summary[1].endswith(f"from {reference}")


@pytest.mark.parametrize(
    ("protocol", "reference"),
    [
        ("fast-retrain", "L-BFGS from zero without the forget set"),
        (
            "newton-fisher",
            "an ideal run that finds the exact minimizer on the retain set, adds the "
            "same noise and resumes training",
        ),
    ],
)
def test_a_solver_names_its_own_reference_also_after_storage(protocol, reference):
    certificate = unlearn(trained(3), REQUEST, protocol).certificate
    stored = Certificate.from_json(certificate.to_json())
    assert stored.summary[1].endswith(f"from {reference}")


def test_a_retraining_certificate_of_a_released_version_names_the_empty_positions():
    certificate = unlearn(trained(3), REQUEST, "retrain").certificate
    assert (
        replace(certificate, notes=certificate.notes[1:]).reference == EMPTY_POSITIONS
    )
    assert replace(certificate, notes=()).reference == NEVER_HAD


def test_a_stored_certificate_keeps_the_wording_of_its_reference():
    stated = "retraining with the forget set's batch positions left empty"
    certificate = unlearn(trained(3), REQUEST, "retrain").certificate
    text = certificate.to_json().replace(EMPTY_POSITIONS, stated)
    assert Certificate.from_json(text).reference == stated


def test_a_partition_by_labels_is_stated_and_does_not_lower_the_status():
    data = PeerData.load("gaussian-classes", peers=3, partition="dirichlet", alpha=1.0)
    run = simulate("ring", data, "logistic", SimulationConfig(rounds=1))
    certificate = unlearn(run, ForgetRequest.samples(0, [0]), "retrain").certificate
    assert certificate.status == "exact"
    assert "the peers' training sets as they were partitioned" in str(certificate)
