"""What every claim must say of the world around it, whoever registers it.

What the data had been through, what was tried before, and who is an observer at all are
no matter of a single protocol: each entry that claims something is asked here.
"""

import re
from dataclasses import replace

import numpy as np
import pytest
import torch
from contracts.test_two_worlds import ENTRIES, same_but_for_noise
from one_peer import local_task
from scipy.sparse import csr_array
from torch import nn
from worlds import BOUND, SETTINGS, asked_in, trained

from dfl_unlearn.accounting.certificate import CLAIMED
from dfl_unlearn.data.datasets import standardization_assumption
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.rejected_attempts import Refusals
from dfl_unlearn.errors import (
    DflUnlearnError,
    ResidualExceedsCapError,
    SensitivityUnprovenError,
)
from dfl_unlearn.graph.datasets import load_graph
from dfl_unlearn.graph.forget import forget
from dfl_unlearn.graph.networks.ridge import Ridge
from dfl_unlearn.graph.training import train
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.simulation.simulator import simulate
from dfl_unlearn.unlearning.apply import unlearn
from dfl_unlearn.unlearning.protocols.newton.newton_fisher import NewtonFisher
from dfl_unlearn.unlearning.single_model.interface import untrained_params

pytestmark = pytest.mark.usefixtures("short_walks")

SURE = ("exact", "certified")
every_entry = pytest.mark.parametrize("name", ENTRIES)


def claims_of(name, change=lambda run: run):
    """Every certificate with a claim that an entry gives, on runs changed like this."""
    found = []
    for setting in SETTINGS:
        run = change(trained(setting).replaced(refusals=Refusals()))
        try:
            certificate = unlearn(run, asked_in(setting), ENTRIES[name]).certificate
        except DflUnlearnError:
            continue
        if certificate is not None and certificate.status in CLAIMED:
            found.append(certificate)
    return found


def scaled(run):
    """The run on data that are scaled by statistics of the forgotten rows too."""
    return run.replaced(
        data=replace(run.data, condition=standardization_assumption("all rows"))
    )


def refused_before(run):
    """The run after an attempt on one of the rows that missed its cap."""
    row = asked_in("alone" if run.topology.n == 1 else "usual").items[0][0]
    owner = 0 if run.topology.n == 1 else 1
    run.refusals.note(np.array([run.data.offsets[owner] + row]), "an attempt")
    return run


def check_scaled(name):
    for certificate in claims_of(name, scaled):
        assert certificate.status == "certified_conditional"
        assert any("scale of the features" in why for why in certificate.reasons)


def check_refused(name):
    for certificate in claims_of(name, refused_before):
        assert certificate.status == "certified_conditional"
        assert any("follow from a refusal" in why for why in certificate.reasons)


def check_observers(name):
    for certificate in claims_of(name):
        (line,) = [x for x in certificate.exposure if "before/after" in x] or [""]
        told = re.search(r"to peers? ([0-9, …]*)", line)
        held = {f"peer:{i}" for i in re.findall(r"\d+", told[1])} if told else set()
        assert not held & set(certificate.observers)


@pytest.mark.long
@every_entry
def test_a_claim_on_scaled_rows_names_their_scale(name):
    check_scaled(name)


@pytest.mark.long
@every_entry
def test_a_claim_after_a_refusal_on_the_same_rows_says_so(name):
    check_refused(name)


@pytest.mark.long
@every_entry
def test_nobody_is_named_as_an_observer_and_excluded_at_once(name):
    check_observers(name)


def two_peers(label=1):
    draws = np.random.default_rng(0)
    peers = [
        (draws.normal(size=(12, 3)).astype(np.float32), draws.integers(2, size=12))
        for _ in range(3)
    ]
    peers[1][1][0] = label
    return peers


def test_a_class_that_only_forgotten_rows_have_is_no_secret():
    request = ForgetRequest.samples(peer=1, indices=[0])
    for label, status in ((1, "certified"), (2, "heuristic"), (5, "heuristic")):
        peers = two_peers(label)
        data = PeerData.from_tensors(peers, test=peers[0])
        run = simulate("ring", data, "logistic", SimulationConfig.plain(rounds=20))
        found = unlearn(run, request, "newton-fisher").certificate
        assert found.status == status
        stated = PeerData.from_tensors(peers, test=peers[0], num_classes=6)
        run = simulate("ring", stated, "logistic", SimulationConfig.plain(rounds=20))
        assert unlearn(run, request, "newton-fisher").certificate.status == "certified"


@pytest.mark.parametrize(
    ("saw", "status"),
    [
        (None, "certified_conditional"),
        ("other_data", "certified_conditional"),
        ("these_data", "heuristic"),
        ("no_data", "exact"),
    ],
)
def test_frozen_statistics_are_part_of_what_retraining_claims(saw, status):
    peers = two_peers()
    norm = nn.BatchNorm1d(3, momentum=None)
    norm.train()(torch.from_numpy(np.concatenate([x for x, _ in peers])))
    module = nn.Sequential(norm, nn.Linear(3, 2))
    model = FlatModel.from_module(
        module, "cross-entropy", l2=0.01, batch_norm="freeze", saw=saw, start="fresh"
    )
    data = PeerData.from_tensors(peers, test=peers[0], num_classes=2)
    run = simulate("ring", data, model, SimulationConfig.plain(rounds=3))
    request = ForgetRequest.samples(peer=1, indices=[0])
    certificate = unlearn(run, request, "retrain").certificate
    assert certificate.status == status
    assert ("constants of the model" in certificate.to_text()) == (saw != "no_data")


class Masked(nn.Module):
    """Reads some of the features: perhaps those that told the rows apart."""

    def __init__(self, mask):
        super().__init__()
        self.layer = nn.Linear(4, 2)
        self.register_buffer("mask", mask)

    def forward(self, x):
        return self.layer(x * self.mask)


@pytest.mark.parametrize("dtype", [torch.float32, torch.int64, torch.bool])
def test_a_mask_may_have_been_made_from_the_rows(dtype):
    mask = torch.tensor([1, 0, 1, 1]).to(dtype)
    model = FlatModel.from_module(Masked(mask), "cross-entropy", start="fresh")
    assert (model.condition.value, model.condition.state) == ("mask", "unknown")
    stated = FlatModel.from_module(
        Masked(mask), "cross-entropy", saw="no_data", start="fresh"
    )
    assert stated.condition is None
    whole = FlatModel.from_module(
        Masked(torch.ones(4, dtype=dtype)), "cross-entropy", start="fresh"
    )
    assert whole.condition is None


def test_a_fresh_module_brings_nothing_along():
    module = nn.Sequential(
        nn.BatchNorm1d(3), nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 2)
    )
    assert (
        FlatModel.from_module(
            module, "cross-entropy", batch_norm="freeze", start="fresh"
        ).condition
        is None
    )


def test_a_larger_cap_after_a_refusal_is_conditional():
    run, request = trained("usual").replaced(refusals=Refusals()), asked_in("usual")
    low = NewtonFisher(curvature="diag_fisher", newton_steps_max=1, residual_cap=1e-3)
    with pytest.raises(ResidualExceedsCapError) as refusal:
        unlearn(run, request, low)
    assert re.findall(r"[0-9.e+-]*\d", str(refusal.value)) == [
        "1",
        "0.001",
    ]  # the options
    assert re.search(r"distance is \d", refusal.value.evidence)
    high = replace(low, residual_cap=60.0)
    assert unlearn(run, request, high).certificate.status == "certified_conditional"
    others = ForgetRequest.samples(peer=2, indices=[0, 3])
    assert unlearn(run, others, high).certificate.status == "certified"


def check_large_feature(method):
    """A feature as large as a time in nanoseconds leaves nothing behind ``exact``."""
    graph = load_graph("karate")
    x = graph.x.toarray()
    x[5] *= 1e15
    trained_on = train(replace(graph, x=csr_array(x)), "sgc", recipe=Ridge())
    request = ForgetRequest.graph(nodes=[5])
    found = [forget(trained_on, request, how).outcome for how in (method, "retrain")]
    assert {one.certificate.status for one in found} == {"exact"}
    assert torch.equal(found[0].params, found[1].params)


def test_exact_means_the_same_bits_as_retraining():
    check_large_feature("graph-editor")
    one, other = ({"size": size} for size in (0.01, BOUND))
    for setting in ("usual", "alone"):
        assert same_but_for_noise(ENTRIES["retrain"], setting, one, other)


def test_a_protocol_must_say_what_the_rows_went_through(monkeypatch):
    works = NewtonFisher.unlearn

    def silent(self, run, request, rng):
        outcome = works(self, run, request, rng)
        known = outcome.certificate
        heard = [a for a in known.assumptions if "scale" not in a.name]
        return replace(outcome, certificate=replace(known, assumptions=heard))

    monkeypatch.setattr(NewtonFisher, "unlearn", silent)
    run, request = trained("usual"), asked_in("usual")
    assert unlearn(run, request, NewtonFisher()).certificate.status == "certified"
    with pytest.raises(SensitivityUnprovenError, match="without 'scale of the feat"):
        unlearn(scaled(run), request, NewtonFisher())


def test_where_training_began_matters_to_no_claim_about_the_one_minimum():
    peers = two_peers()
    data = PeerData.from_tensors(peers, test=peers[0], num_classes=2)
    model = FlatModel.from_module(nn.Linear(3, 2), "cross-entropy", l2=0.01)
    run = simulate("ring", data, model, SimulationConfig.plain(rounds=20))
    request = ForgetRequest.samples(peer=1, indices=[0])
    assert model.condition.state == "unknown"
    assert unlearn(run, request, "newton-fisher").certificate.status == "certified"
    retrained = unlearn(run, request, "retrain").certificate
    assert retrained.status == "certified_conditional"


def test_random_networks_are_random_where_training_began_with_a_trained_one():
    peers = two_peers()
    data = PeerData.from_tensors(peers, test=peers[0], num_classes=2)
    trained_before = nn.Linear(3, 2)
    nn.init.constant_(trained_before.weight, 100.0)
    model = FlatModel.from_module(trained_before, "cross-entropy")
    run = simulate("ring", data, model, SimulationConfig.plain(rounds=1))
    task = local_task(run, ForgetRequest.samples(peer=1, indices=[0]))
    assert untrained_params(task, run.rng.child("other")).abs().max() < 1
    assert task.fresh(run.rng).abs().max() == 100
