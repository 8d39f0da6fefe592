"""The first lines of a certificate name what the outcome is compared with."""

import ast
import json
from dataclasses import replace
from pathlib import Path

import pytest
import torch

import dfl_unlearn as dfl
from dfl_unlearn import (
    ForgetRequest,
    LocalSteps,
    PeerData,
    SimulationConfig,
    simulate,
    unlearn,
)
from dfl_unlearn.accounting.certificate import (
    EMPTY_POSITIONS,
    NEVER_HAD,
    Assumption,
    Certificate,
    with_condition,
)
from dfl_unlearn.accounting.references import NEW_BATCHES, OWN_RECIPE
from dfl_unlearn.simulation.after_requests.erasure_receipt import receipt_text
from dfl_unlearn.unlearning.methods.retrain import Retrain as RetrainMethod
from dfl_unlearn.unlearning.single_model.train_from_scratch import TrainingRecipe

X = torch.rand(3, 12, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(12) % 2
REQUEST = ForgetRequest.samples(2, range(6, 12))


def trained(batch_size, last=12):
    peers = [(X[0], Y), (X[1], Y), (X[2, :last], Y[:last])]
    data = PeerData.from_tensors(peers, peers[0], feature_bound=1.0)
    local = LocalSteps(batch_size=batch_size, epochs=1)
    return simulate(
        "ring", data, "logistic", SimulationConfig.plain(rounds=4, local=local)
    )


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


@pytest.mark.parametrize(
    ("notes", "reference"),
    [
        (("the reference is zero, not a run; see above",), "zero"),
        (("a remark", "compares with the minimizer; it is unique"), "the minimizer"),
        (("their positions in the batches stay empty",), EMPTY_POSITIONS),
        ((), NEVER_HAD),
    ],
)
def test_notes_are_read_only_if_no_reference_is_stated(notes, reference):
    stated = unlearn(trained(3), REQUEST, "fast-retrain").certificate
    assert replace(stated, notes=notes).reference == stated.reference
    unstated = replace(stated, reference="", notes=("the reference is another",))
    assert replace(unstated, notes=notes).reference == reference
    record = json.loads(stated.to_json()) | {"format": 2, "notes": notes}
    del record["reference"]
    older = Certificate.from_json(json.dumps(record))
    assert older.reference == replace(older, notes=()).reference == reference


def test_every_certificate_of_the_package_is_built_with_a_reference():
    builders = {"certify", "certify_without_noise", "certify_exact", "certify_gaussian"}
    calls = [
        (file.name, node)
        for file in Path(dfl.__file__).parent.rglob("*.py")
        if "certif" in (source := file.read_text("utf-8"))
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call)
        and getattr(node.func, "id", "") in {*builders, "exact_certificate"}
    ]
    assert len(calls) > 25
    lacking = [
        name
        for name, call in calls
        if "reference" not in [keyword.arg for keyword in call.keywords]
    ]
    assert lacking == ["network_rewind.py"]  # its helper of that name states one


@pytest.mark.parametrize("protocol", ["retrain", "newton-fisher", "rr-du"])
def test_rewording_the_notes_changes_only_their_own_lines_of_a_receipt(protocol):
    protocol = dfl.RrDu(hops=20) if protocol == "rr-du" else protocol
    run = unlearn(trained(3), replace(REQUEST, adaptive=True), protocol).as_run()
    run = unlearn(run, ForgetRequest.samples(0, [1, 2]), "retrain").as_run()

    def reworded(past):
        notes = ["the reference is nothing: at all"] * len(past.certificate.notes)
        return replace(past, certificate=replace(past.certificate, notes=tuple(notes)))

    def claims(run):
        lines = receipt_text(run, "run", "today", ()).splitlines()
        stated = [(claim.status, claim.reference) for claim in run.certificates]
        return stated, [line for line in lines if not line.startswith("  Note: ")]

    other = replace(run, carried_out=tuple(map(reworded, run.carried_out)))
    assert claims(other) == claims(run)


def test_a_condition_is_found_although_its_name_has_a_colon():
    certificate = unlearn(trained(3), replace(REQUEST, adaptive=True), "retrain")
    assumed = Assumption(name="bound: of a step", value=1.0, source="assumed")
    claim = with_condition(certificate.certificate, assumed)
    assert list(claim.conditions.values()) == [None, assumed]
    assert claim.condition_names == (
        "request may depend on released models",
        assumed.name,
    )


@pytest.mark.parametrize(
    ("method", "batch_size", "reference"),
    [
        (RetrainMethod(), None, NEVER_HAD),
        (RetrainMethod(), 3, EMPTY_POSITIONS),
        (RetrainMethod(coupled=False, seed_offset=1), 3, NEW_BATCHES),
        (RetrainMethod(recipe=TrainingRecipe(epochs=1)), None, OWN_RECIPE),
        (dfl.R2d(rewind=1.0), 3, EMPTY_POSITIONS),
    ],
)
def test_a_method_names_its_recipe_and_its_batches(method, batch_size, reference):
    def alone(first):
        data = PeerData.from_tensors([(X[0, first:], Y[first:])], (X[1], Y))
        config = SimulationConfig.plain(
            rounds=8, local=LocalSteps(batch_size=batch_size)
        )
        return simulate("single", data, "logistic", config)

    request = ForgetRequest.samples(0, [0, 1, 2])
    outcome = unlearn(alone(0), request, dfl.AtPeer(method=method))
    claim = outcome.certificate
    assert (claim.status, claim.reference) == ("exact", reference)
    same = torch.allclose(outcome.state.params, alone(3).state.params, atol=1e-6)
    assert same == (reference == NEVER_HAD)


def test_uncoupled_and_short_retraining_say_which_batches_they_take():
    uncoupled = dfl.Retrain(coupled=False, seed_offset=1)
    assert unlearn(trained(3), REQUEST, uncoupled).certificate.reference == NEW_BATCHES
    for batch_size in (None, 3):
        claim = unlearn(trained(batch_size), REQUEST, "short-retrain").certificate
        assert ("batches" in claim.reference) == (batch_size == 3)


@pytest.mark.parametrize(
    ("protocol", "clause"),
    [
        ("retrain", "batches, among the remaining peers"),
        ("newton-fisher", "training, with the departing peer as a relay"),
    ],
)
def test_the_reference_says_whether_a_departing_peer_takes_part(protocol, clause):
    request = ForgetRequest.whole_peer(2, departure="leave")
    claim = unlearn(trained(3), request, protocol).certificate
    assert claim.reference.endswith(clause)
    # A program that builds a certificate from these notes gets the same reference.
    assert replace(claim, reference="").reference == claim.reference


def test_a_method_at_one_of_two_peers_has_only_a_nominal_reference():
    data = PeerData.from_tensors([(X[0], Y), (X[1, :7], Y[:7])], (X[2], Y))
    run = simulate("path", data, "logistic", rounds=4)
    protocol = dfl.AtPeer(method=RetrainMethod(recipe=TrainingRecipe(epochs=1)))
    claim = unlearn(run, ForgetRequest.samples(1, [2, 5]), protocol).certificate
    assert claim.status == "heuristic"  # the other peer keeps what it has learned
    assert claim.reference == OWN_RECIPE
    assert claim.notes.count(f"the reference is {OWN_RECIPE}") == 1


def test_a_stored_certificate_keeps_the_wording_of_its_reference():
    stated = "retraining with the forget set's batch positions left empty"
    certificate = unlearn(trained(3), REQUEST, "retrain").certificate
    text = certificate.to_json().replace(EMPTY_POSITIONS, stated)
    assert Certificate.from_json(text).reference == stated


def test_a_partition_by_labels_is_stated_and_does_not_lower_the_status():
    data = PeerData.load("gaussian-classes", peers=3, partition="dirichlet", alpha=1.0)
    run = simulate("ring", data, "logistic", SimulationConfig.plain(rounds=1))
    certificate = unlearn(run, ForgetRequest.samples(0, [0]), "retrain").certificate
    assert certificate.status == "exact"
    assert "the peers' training sets as they were partitioned" in certificate.to_text()
