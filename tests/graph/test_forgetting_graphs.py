"""What the papers' methods for graphs do, with numbers that were computed elsewhere."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from scipy.sparse import csr_array
from small_graphs import solved, trained, whole_karate

from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.accounting.noise.clip_and_add_noise import simulated_unit_noise
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.errors import (
    MissingInputError,
    ResidualExceedsCapError,
    UnsupportedModelError,
    UnsupportedRequestError,
)
from dfl_unlearn.graph.forget import forget
from dfl_unlearn.graph.methods.cgu import Cgu
from dfl_unlearn.graph.methods.gif import Gif
from dfl_unlearn.graph.methods.gnn_delete import GnnDelete
from dfl_unlearn.graph.methods.graph_eraser import GraphEraser
from dfl_unlearn.graph.methods.idea import Idea
from dfl_unlearn.graph.networks.logistic import (
    Logistic,
    OneVsRestObjective,
    weight_matrix,
)
from dfl_unlearn.graph.networks.models import Sgc
from dfl_unlearn.graph.networks.ridge import (
    Ridge,
    last_layer_inputs,
    ridge_sufficient_statistics,
)
from dfl_unlearn.graph.partition import GraphParts
from dfl_unlearn.graph.steps.influence_step import InfluenceStep
from dfl_unlearn.graph.steps.objective_perturbation import HiddenGradient
from dfl_unlearn.graph.steps.output_perturbation import Claim
from dfl_unlearn.graph.training import train

GRAPH = ForgetRequest.graph
FIVE = [4, 5, 6, 10, 16]


@pytest.fixture(scope="module")
def ridge():
    return train(whole_karate(), "sgc", recipe=Ridge(temperature=1.0))


@pytest.mark.parametrize(
    ("request_", "norm", "moved"),
    [
        (GRAPH(nodes=[33]), 6.885480434637, 2.078526096896),
        (GRAPH(nodes=[16]), 7.477833922422, 0.822357498447),
        (GRAPH(edges=[(0, 1)]), 7.283107503623, 0.847004256641),
        (GRAPH(nodes=[5], features="all"), 7.458808673042, 1.722589095534),
        (GRAPH(nodes=FIVE), 6.978174626923, 3.046637280853),
    ],
)
def test_graph_editor_is_retraining(ridge, request_, norm, moved):
    assert float(ridge.params.norm()) == pytest.approx(7.401236134769, abs=1e-8)
    done = forget(ridge, request_, "graph-editor")
    again = forget(ridge, request_, "retrain").after.params
    assert float((done.after.params - again).abs().max()) < 1e-9
    assert float(done.after.params.norm()) == pytest.approx(norm, abs=1e-8)
    assert float((done.after.params - ridge.params).norm()) == pytest.approx(
        moved, abs=1e-8
    )
    assert done.outcome.certificate.status == "exact"


def test_two_exact_requests_are_one(ridge):
    first = forget(ridge, GRAPH(nodes=[16]), "graph-editor").after
    then = forget(first, GRAPH(nodes=[5, 33]), "graph-editor").after
    once = forget(ridge, GRAPH(nodes=[5, 16, 33]), "graph-editor").after
    torch.testing.assert_close(then.params, once.params, rtol=0, atol=1e-9)


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize("backbone", ["gcn", "gat"])
def test_graph_editor_solves_the_last_layer_anew_and_claims_nothing(backbone):
    before = trained(backbone)
    done = forget(before, GRAPH(nodes=[5]), "graph-editor")
    hidden = before.model.segments["conv1.lin.weight"]
    assert torch.equal(hidden.view(before.params), hidden.view(done.after.params))
    scores = done.after.model.logits(done.after.params).double().numpy()
    after = done.after.model
    solution = ridge_sufficient_statistics(after, Ridge(), before.params).solution()
    wanted = 8 * last_layer_inputs(after, before.params) @ solution
    np.testing.assert_allclose(scores, wanted, atol=1e-4)
    assert done.outcome.certificate is None
    assert "hidden layers still depend" in done.outcome.notes[-1]


@pytest.mark.parametrize(
    ("nodes", "apart", "idea", "bound", "doing_nothing", "newton", "newton_bound"),
    [
        ([16], 0.781119, 0.155325, 0.199474, 0.787774, 1.1763e-4, 1.9621e-4),
        ([33], 1.241967, 0.250437, 0.463632, 1.286413, 1.6907e-3, 2.9799e-3),
        (FIVE, 2.099553, 0.899160, 0.936214, 2.187973, 4.0838e-3, 6.8122e-3),
    ],
)
def test_steps_away_are_as_near_as_computed_elsewhere(
    nodes, apart, idea, bound, doing_nothing, newton, newton_bound
):
    before = solved(whole_karate())
    assert float(before.params.norm()) == pytest.approx(4.765239455550, abs=1e-7)
    request = GRAPH(nodes=nodes)
    exact = {"tolerance": 1e-10}
    papers = forget(
        before, request, Gif(step=InfluenceStep(hessian="original", **exact))
    )
    full = forget(before, request, Gif(step=InfluenceStep(gradient="full", **exact)))
    again = solved(papers.after.graph).params
    near = [float((p - again).norm()) for p in (before.params, papers.after.params)]
    near.append(float((full.after.params - again).norm()))
    assert near == pytest.approx([apart, idea, newton], rel=1e-3)
    bounds = [
        bound_at(full.after, params)
        for params in (before.params, papers.after.params, full.after.params)
    ]
    assert bounds == pytest.approx([doing_nothing, bound, newton_bound], rel=1e-3)
    assert all(a <= b for a, b in zip(near, bounds, strict=True))


def bound_at(after, params):
    from dfl_unlearn.graph.steps.influence_step import regularized_node_loss

    nodes = np.flatnonzero(after.graph.train)
    return (
        float(regularized_node_loss(after.model, nodes).gradient(params).norm()) / 1e-2
    )


def test_ideas_claim_goes_by_a_public_cap_and_is_written_down():
    before, ledger = solved(whole_karate()), PrivacyLedger()
    done = forget(before, GRAPH(nodes=[16]), "idea", ledger=ledger)
    certificate = done.outcome.certificate
    assert certificate.status == "certified"
    assert (certificate.epsilon, certificate.delta) == (1.0, 1e-5)
    assert certificate.sensitivity == Claim().cap
    assert certificate.noise_std == pytest.approx(3.730632 * Claim().cap, rel=1e-5)
    assert len(ledger.entries) == 1
    strict = Idea(release=Claim(cap=1e-5), most_steps=1)
    with pytest.raises(ResidualExceedsCapError, match="nothing was released"):
        forget(before, GRAPH(nodes=[16]), strict, ledger=ledger)
    assert len(ledger.entries) == 1


def test_idea_claims_nothing_for_a_network_that_is_not_convex():
    done = forget(trained("gcn"), GRAPH(nodes=[5]), "idea")
    assert done.outcome.certificate is None
    assert "not convex" in done.outcome.notes[-1]


@pytest.mark.matrix(cover=())
@pytest.mark.parametrize("backbone", ["gcn", "gat"])
def test_gnn_delete_leaves_the_network_and_hides_the_node(backbone):
    before = trained(backbone)
    done = forget(before, GRAPH(nodes=[5]), GnnDelete(epochs=60))
    assert torch.equal(done.after.params, before.params)
    with torch.no_grad():
        bare = done.after.model.operated().logits(before.params, before.graph)
        assert torch.equal(bare, before.model.logits(before.params))
        hidden = done.after.model.logits(before.params)
        plain = before.model.logits(before.params, done.after.graph)
    far = ~done.outcome.personal["nodes2"]
    assert far.any()
    torch.testing.assert_close(hidden[far], plain[far], rtol=0, atol=1e-6)
    for losses in done.outcome.trace.values():
        assert losses[-1] < losses[0]


def test_gnn_delete_goes_on_from_its_operators():
    done = forget(trained("gcn"), GRAPH(nodes=[5]), GnnDelete(epochs=20))
    then = forget(done.after, GRAPH(nodes=[16]), GnnDelete(epochs=20))
    assert (then.outcome.personal["nodes1"] | ~done.outcome.personal["nodes1"]).all()
    assert len(then.after.model.operators) == 2


def test_methods_for_one_model_see_what_goes_on_the_old_graph():
    before = trained("gcn")
    done = forget(before, GRAPH(nodes=np.flatnonzero(before.graph.train)[:3]), "scrub")
    assert done.outcome.certificate is None
    assert not torch.equal(done.after.params, before.params)


@pytest.mark.parametrize(
    ("backbone", "request_", "method", "error", "words"),
    [
        ("sgc", GRAPH(nodes=[5]), "gnn-delete", UnsupportedRequestError, "gat, gcn"),
        ("sgc", GRAPH(nodes=[5]), "graph-editor", UnsupportedModelError, "Ridge"),
        ("gcn", GRAPH(edges=[(0, 1)]), "salun", UnsupportedRequestError, "fine-tune"),
        ("gcn", GRAPH(nodes=[5]), "r2d", MissingInputError, "training history"),
    ],
)
def test_what_cannot_be_served_is_refused(backbone, request_, method, error, words):
    with pytest.raises(error, match=words):
        forget(trained(backbone), request_, method)


@pytest.mark.matrix(cover=())
@pytest.mark.long
@pytest.mark.parametrize("method", ["retrain", "fine-tune", "gif", "gnn-delete"])
def test_forgetting_repeats_itself_and_changes_nothing_it_was_given(method):
    before = replace(trained("gcn"))
    kept, print_ = before.params.clone(), before.graph.fingerprint()
    one, other = (forget(before, GRAPH(nodes=[5]), method, seed=3) for _ in range(2))
    assert torch.equal(one.after.params, other.after.params)
    assert torch.equal(before.params, kept)
    assert before.graph.fingerprint() == print_


@pytest.mark.long
def test_graph_eraser_trains_only_shards_that_held_something():
    before, eraser = trained("gcn"), GraphEraser(shards=3, partition="louvain")
    first = forget(before, GRAPH(nodes=[5]), eraser)
    then = forget(first.after, GRAPH(nodes=[16]), eraser)
    owner = first.outcome.personal["shard-owner"]
    same = (
        first.outcome.personal["shard-params"] == then.outcome.personal["shard-params"]
    ).all(dim=1)
    assert same.tolist() == [k != owner[16] for k in range(3)]
    assert then.outcome.cost.sample_gradients < first.outcome.cost.sample_gradients
    assert then.outcome.certificate.status == "certified_conditional"
    parts = GraphParts(graph=then.after.graph, owner=owner.numpy(), peers=3)
    separated = then.after.model.on(parts.separated())
    for shard, member in enumerate(then.outcome.personal["shard-params"]):
        own = then.after.graph.train & (owner == shard).numpy()
        found = separated.logits(member).argmax(dim=1).numpy()
        assert (found == before.graph.y)[own].mean() > 0.8


@pytest.mark.long
def test_operators_stay_whatever_follows_and_no_claim_passes_over_them():
    hidden = forget(trained("gcn"), GRAPH(nodes=[5]), GnnDelete(epochs=5))
    tuned = forget(hidden.after, GRAPH(nodes=[0]), "fine-tune").after
    again = forget(tuned, GRAPH(nodes=[16]), GnnDelete(epochs=5))
    earlier, later = (
        hidden.after.model.operators[0][0],
        again.after.model.operators[0][0],
    )
    assert (later | ~earlier).all()
    few = GraphEraser(shards=2, partition="random")
    assert (
        forget(tuned, GRAPH(nodes=[16]), few).outcome.certificate.status == "heuristic"
    )
    new = forget(tuned, GRAPH(nodes=[16]), "retrain")
    assert new.outcome.certificate.status == "exact"
    assert new.after.model.operators == ()


def test_graph_editor_needs_nothing_but_what_is_left(ridge):
    tuned = forget(ridge, GRAPH(nodes=[5]), "fine-tune").after
    edited = forget(tuned, GRAPH(nodes=[16]), "graph-editor").after
    assert torch.equal(
        edited.params, forget(ridge, GRAPH(nodes=[5, 16]), "retrain").after.params
    )


@pytest.mark.parametrize("size", [1.0, 1e8, 1e30])
def test_graph_editor_leaves_nothing_of_a_large_feature(size):
    graph = whole_karate()
    x = graph.x.toarray()
    x[5] *= size
    before = train(replace(graph, x=csr_array(x)), "sgc", recipe=Ridge())
    plain = train(graph, "sgc", recipe=Ridge())
    request = GRAPH(nodes=[5])
    edited = forget(before, request, "graph-editor").after
    assert torch.equal(edited.params, forget(before, request, "retrain").after.params)
    assert torch.equal(edited.params, forget(plain, request, "retrain").after.params)
    assert edited.personal.keys() == plain.personal.keys()


@pytest.mark.parametrize(
    ("nodes", "left", "bound"),
    [
        ([16], 2.0214e-5, 1.1548e-2),
        ([33], 3.8268e-4, 6.7656e-2),
        (FIVE, 5.8152e-4, 0.16026),
    ],
)
def test_one_step_of_cgu_leaves_the_gradient_computed_elsewhere(nodes, left, bound):
    recipe = Logistic(noise_std=0.0)
    before = train(whole_karate(), Sgc(bias=False), recipe=recipe)
    weights = weight_matrix(before.model, before.params)
    assert weights.norm(dim=0).tolist() == pytest.approx([4.265634] * 2, abs=1e-6)
    done = forget(before, GRAPH(nodes=nodes), "cgu")
    rows, noise = done.after.graph.train, before.personal["noise"]
    new = OneVsRestObjective.of(done.after.model, rows, recipe.penalty, noise)
    moved = weight_matrix(done.after.model, done.after.params) - weights
    one = torch.tensor([[1.0, 0.0]]) * moved
    assert float(new.gradient(weights + moved)[:, 0].norm()) == pytest.approx(
        left, rel=1e-3
    )
    # The paper bounds that gradient by |Z| |D| |Z D| / 4 for a step D.
    lengths = (
        torch.linalg.matrix_norm(new.rows, 2) * one.norm() * (new.rows @ one).norm()
    )
    longest_row = float(new.rows.norm(dim=1).max())
    assert float(lengths) * max(1, longest_row) / 4 == pytest.approx(bound, rel=1e-3)
    assert done.outcome.certificate is None


@pytest.mark.parametrize("name", ["cgu", "ceu"])
def test_noise_of_its_own_hides_what_an_update_leaves(name):
    before = train(whole_karate(), "sgc", recipe=Logistic(noise_std=0.1))
    ledger, request = PrivacyLedger(), GRAPH(edges=[(0, 1), (32, 33)])
    done = forget(before, request, name, ledger=ledger)
    certificate = done.outcome.certificate
    assert certificate.status == "certified_conditional"
    assert "does not depend on the noise" in certificate.reasons[0]
    # Steps that stop at the cap jump over models that are far more likely than delta.
    allowed = certificate.sensitivity * certificate.delta
    assert done.outcome.info["gradient_left"] <= allowed
    # The papers' budget is noise * epsilon / sqrt(2 log(1.5 / delta)), a little less.
    assert 0.02280301 < certificate.sensitivity < 0.1
    spent = ledger.epsilon("peer:0", "public", 1e-4)
    assert spent == pytest.approx(1.0, abs=1e-6)
    # Its noise and what is left lead to the minimum nearby.
    rows, noise = done.after.graph.train, done.after.personal["noise"]
    assert float(noise.std()) == pytest.approx(0.1, rel=0.3)
    drawn = simulated_unit_noise(ledger.entries[0], tuple(noise.shape), done.after.rng)
    assert torch.equal(noise, 0.1 * drawn)
    new = OneVsRestObjective.of(done.after.model, rows, 1e-2, noise)
    weights = weight_matrix(done.after.model, done.after.params)
    apart = float((new.minimum() - weights).norm())
    assert apart <= done.outcome.info["gradient_left"] / new.penalty


def test_cgu_refuses_a_claim_that_its_steps_do_not_reach():
    before = train(whole_karate(), "sgc", recipe=Logistic(noise_std=1e-6))
    method = Cgu(release=HiddenGradient(most_steps=1))
    with pytest.raises(ResidualExceedsCapError, match="nothing was released"):
        forget(before, GRAPH(nodes=FIVE), method)
    assert forget(before, GRAPH(nodes=FIVE), "cgu").outcome.info["steps"] > 1
    tuned = forget(before, GRAPH(nodes=[5]), "fine-tune").after
    with pytest.raises(MissingInputError, match="must have the training noise"):
        forget(tuned, GRAPH(nodes=[16]), "cgu")
