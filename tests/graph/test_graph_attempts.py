"""What a trained graph network carries of requests, and what follows from it."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from scipy.sparse import csr_array
from small_graphs import solved, trained, whole_karate

from dfl_unlearn.accounting.ledger.budget import PrivacyBudget
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.errors import (
    InvalidForgetSetError,
    NumericalError,
    PrivacyBudgetExceededError,
    ResidualExceedsCapError,
    SolverNotConvergedError,
)
from dfl_unlearn.graph.datasets import load_graph
from dfl_unlearn.graph.forget import forget
from dfl_unlearn.graph.methods.cgu import Cgu
from dfl_unlearn.graph.methods.gif import Gif
from dfl_unlearn.graph.methods.idea import Idea
from dfl_unlearn.graph.networks.logistic import Logistic
from dfl_unlearn.graph.networks.ridge import Ridge
from dfl_unlearn.graph.steps.influence_step import InfluenceStep
from dfl_unlearn.graph.steps.objective_perturbation import HiddenGradient
from dfl_unlearn.graph.steps.output_perturbation import Claim
from dfl_unlearn.graph.training import train

pytestmark = pytest.mark.usefixtures("short_graph_training")

GRAPH = ForgetRequest.graph
STRICT = Idea(release=Claim(cap=1e-9), most_steps=1)


def ids(network):
    return [past.request_id for past in network.carried]


def test_requests_are_named_by_their_number_and_never_alike():
    before = solved(whole_karate())
    one = forget(before, GRAPH(nodes=[16], request_id="r1"), "gif").after
    two = forget(one, GRAPH(nodes=[5]), "gif").after
    three = forget(two, GRAPH(nodes=[6]), "gif")
    assert ids(three.after) == ["r1", "r2", "r3"]
    assert three.request.request_id == "r3"
    assert ids(before) == []
    with pytest.raises(InvalidForgetSetError, match="'r1', which an earlier request"):
        forget(two, GRAPH(nodes=[7], request_id="r1"))
    blank = GRAPH(nodes=[7], features="all", request_id="mine")
    again = forget(forget(two, blank, "gif").after, blank, "gif").after
    assert ids(again)[-2:] == ["mine", "mine"]


def test_a_result_goes_on_with_the_ledger_and_attempts_leave_it_alone():
    before = solved(whole_karate())
    one = forget(before, GRAPH(nodes=[16]), "idea").after
    two = forget(one, GRAPH(nodes=[5]), "idea").after
    assert [len(n.ledger.entries) for n in (before, one, two)] == [0, 1, 2]
    first, second = two.ledger.entries
    assert (first.about, first.carried) == (("r0",), ())
    assert (second.about, second.carried) == (("r1",), ("r0",))
    assert first.key[:8] != second.key[:8]
    given = PrivacyLedger(PrivacyBudget(epsilon_max=1.2))
    forget(before, GRAPH(nodes=[16]), "idea", ledger=given)
    assert len(given.entries) == 1
    assert given.attempt is None
    with pytest.raises(PrivacyBudgetExceededError):
        forget(before, GRAPH(nodes=[16]), "idea", ledger=given)


def test_what_went_without_a_claim_is_paid_for_by_the_next_one():
    before = solved(whole_karate())
    bare = forget(before, GRAPH(nodes=[16]), "gif").after
    noised = forget(bare, GRAPH(nodes=[5]), "idea").after
    then = forget(noised, GRAPH(nodes=[6]), "idea").after
    assert [entry.about for entry in then.ledger.entries] == [("r0", "r1"), ("r2",)]


@pytest.mark.matrix(every=4)
@pytest.mark.long
@pytest.mark.parametrize(
    ("refused", "then", "again"),
    [
        ({"nodes": [5]}, {"nodes": [5, 6]}, True),
        ({"nodes": [5]}, {"nodes": [5], "features": "all"}, True),
        ({"nodes": [5]}, {"edges": [(0, 5)]}, True),
        ({"nodes": [5]}, {"nodes": [0]}, False),
        ({"edges": [(0, 5)]}, {"nodes": [5]}, True),
        ({"edges": [(0, 5)]}, {"edges": [(0, 5), (0, 1)]}, True),
        ({"edges": [(0, 5)]}, {"edges": [(0, 1)]}, False),
        ({"edges": [(0, 5)]}, {"nodes": [5], "features": "all"}, False),
        ({"nodes": [5], "features": [5]}, {"nodes": [5]}, True),
        ({"nodes": [5], "features": [5]}, {"edges": [(0, 5)]}, False),
    ],
)
def test_a_refusal_makes_later_claims_on_the_same_data_conditional(
    refused, then, again
):
    before = solved(whole_karate())
    with pytest.raises(ResidualExceedsCapError, match="samples is conditional"):
        forget(before, GRAPH(**refused), STRICT)
    copy = replace(before)
    for method, best in (("idea", "certified"), ("retrain", "exact")):
        claim = forget(copy, GRAPH(**then), method).outcome.certificate
        assert claim.status == ("certified_conditional" if again else best)
        assert any("refusal" in reason for reason in claim.reasons) == again


@pytest.mark.parametrize(
    ("before", "method"),
    [
        (solved(whole_karate()), STRICT),
        (
            train(whole_karate(), "sgc", recipe=Logistic(noise_std=1e-6)),
            Cgu(release=HiddenGradient(most_steps=1)),
        ),
    ],
    ids=["idea", "cgu"],
)
def test_refusals_tell_the_same_whatever_is_forgotten(before, method):
    told = set()
    for nodes in ([5], [33]):
        with pytest.raises(ResidualExceedsCapError) as refusal:
            forget(before, GRAPH(nodes=nodes), method)
        told.add(str(refusal.value))
        assert any(digit.isdigit() for digit in refusal.value.evidence)
    assert len(told) == 1


def test_a_solver_that_fails_under_a_claim_tells_no_numbers():
    before = solved(whole_karate())
    short = InfluenceStep(gradient="full", max_iterations=1)
    with pytest.raises(SolverNotConvergedError, match=r"got 1 with 0\."):
        forget(before, GRAPH(nodes=[5]), Gif(step=short))
    with pytest.raises(SolverNotConvergedError, match="is conditional") as refusal:
        forget(before, GRAPH(nodes=[5]), Idea(step=short))
    assert not any(digit.isdigit() for digit in str(refusal.value).replace("l2", ""))
    assert "relative residual" in str(refusal.value.__context__)
    claim = forget(before, GRAPH(nodes=[5]), "idea").outcome.certificate
    assert claim.status == "certified_conditional"


def test_numbers_that_were_measured_are_evidence_and_in_no_certificate():
    noisy = train(whole_karate(), "sgc", recipe=Logistic())
    for before, method, key in (
        (solved(whole_karate()), "idea", "distance_bound"),
        (noisy, "cgu", "gradient_left"),
    ):
        outcome = forget(before, GRAPH(nodes=[5]), method).outcome
        (measured,) = outcome.evidence.measured
        assert measured.value == outcome.info[key] > 0
        shown = outcome.certificate.to_json() + outcome.certificate.to_text()
        assert str(measured.value)[:6] not in shown
        assert f"{measured.name} = not disclosed   set, held" in shown


def test_a_network_trained_again_has_noise_of_its_own():
    before = train(whole_karate(), "sgc", recipe=Logistic())
    one = forget(before, GRAPH(nodes=[5]), "retrain").after
    two = forget(one, GRAPH(nodes=[16]), "retrain").after
    drawn = torch.stack([n.personal["noise"].flatten() for n in (before, one, two)])
    assert float((torch.corrcoef(drawn) - torch.eye(3)).abs().max()) < 0.5


@pytest.mark.long
def test_shards_of_rows_are_trained_anew_since_neighbours_had_what_goes():
    before, request = trained("sgc"), GRAPH(nodes=[0])
    one = forget(before, GRAPH(nodes=[16]), "sisa").after
    two = forget(one, request, "sisa")
    afresh = forget(replace(one, personal={}), request, "sisa")
    assert torch.equal(two.after.params, afresh.after.params)
    assert two.outcome.certificate.status == "exact"


@pytest.mark.parametrize(
    ("name", "features", "status", "why"),
    [
        ("karate", None, "exact", None),
        ("karate", "structural", "certified_conditional", "features of the nodes"),
        ("lesmis", None, "certified_conditional", "classes of the nodes"),
    ],
)
def test_claims_say_what_was_made_of_the_whole_graph(name, features, status, why):
    before = train(load_graph(name, features=features), "sgc", recipe=Ridge())
    for method in ("retrain", "graph-editor"):
        one = forget(before, GRAPH(nodes=[5]), method)
        two = forget(one.after, GRAPH(nodes=[6]), method)
        for done in (one, two):
            assert done.outcome.certificate.status == status
            assert [r.split(":")[0] for r in done.outcome.certificate.reasons] == (
                [] if why is None else [why]
            )


def test_features_too_large_to_solve_for_are_refused():
    graph = whole_karate()
    x = graph.x.toarray()
    x[5] = 1e6 * np.arange(1, 35)
    with pytest.raises(NumericalError, match="scale them"):
        train(replace(graph, x=csr_array(x)), "sgc", recipe=Ridge())


def test_every_field_of_a_method_is_part_of_its_noise():
    before, request = solved(whole_karate()), GRAPH(nodes=[16])
    variants = [
        Idea(),
        Idea(most_steps=11),
        Idea(step=InfluenceStep(gradient="full", tolerance=1e-5)),
        Idea(release=Claim(epsilon=2.0)),
        Idea(release=Claim(cap=0.2)),
    ]
    streams = {
        forget(before, request, method).after.ledger.entries[0].stream
        for method in variants
    }
    assert len(streams) == len(variants)
