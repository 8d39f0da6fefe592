"""A graph dealt to peers, who train on their own parts."""

import sys

import numpy as np
import pytest
import torch

from dfl_unlearn import ForgetRequest, NewtonFisher, SimulationConfig, simulate, unlearn
from dfl_unlearn.engine.config import LocalSteps
from dfl_unlearn.errors import DependencyError, InvalidArgumentError
from dfl_unlearn.graph.datasets import load_graph
from dfl_unlearn.graph.networks.models import Gcn
from dfl_unlearn.graph.partition import partition_graph, peers_of
from dfl_unlearn.unlearning.protocols.at_peer.protocol import AtPeer
from dfl_unlearn.unlearning.protocols.retrain import Retrain
from dfl_unlearn.unlearning.requests.correction_dilution import dilution_weights


@pytest.mark.parametrize("method", ["louvain", "labels", "random", "metis"])
def test_every_node_has_one_peer_and_sizes_are_alike(method):
    if method == "metis":
        pytest.importorskip("pymetis", reason="needs pymetis: pip install '.[graph]'")
    graph = load_graph("lesmis")
    parts = partition_graph(graph, 4, method, seed=3)
    sizes = np.bincount(parts.owner, minlength=4)
    assert sizes.sum() == graph.n
    assert sizes.max() <= np.ceil(1.3 * graph.n / 4)
    again = partition_graph(graph, 4, method, seed=3)
    assert np.array_equal(parts.owner, again.owner)
    assert len(parts.cut) + len(parts.separated().edges) == len(graph.edges)


def test_communities_cut_less_than_chance():
    graph = load_graph("lesmis")
    ratios = [partition_graph(graph, 4, way).cut_ratio for way in ("louvain", "random")]
    assert ratios[0] < ratios[1] / 2


def test_without_metis_it_says_what_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "pymetis", None)
    with pytest.raises(DependencyError, match=r"install .\.\[graph\]"):
        partition_graph(load_graph("karate"), 3, "metis")


def test_a_peer_without_nodes_to_train_on_is_refused():
    with pytest.raises(InvalidArgumentError, match="peers: must leave every peer"):
        partition_graph(load_graph("karate"), 30)


def test_a_peers_loss_does_not_see_other_peers_nodes():
    parts = partition_graph(load_graph("karate"), 3)
    data, model = peers_of(parts, "gcn")
    params = torch.randn(model.size, generator=torch.Generator().manual_seed(0))
    weight = model.segments["conv1.lin.weight"]
    leaf = params.clone().requires_grad_()
    (slope,) = torch.autograd.grad(model.loss(leaf, data.local(1)), leaf)
    seen = weight.view(slope - model.l2 * params).abs().sum(0) > 1e-6
    assert not seen[torch.from_numpy(parts.owner != 1)].any()  # a feature per node


def test_mixing_dilutes_a_graph_networks_correction_like_any_other():
    data, model = peers_of(
        partition_graph(load_graph("karate"), 3), Gcn(hidden=6, dropout=0)
    )
    local = LocalSteps(batch_size=None, learning_rate=0.1)
    run = simulate("path", data, model, SimulationConfig.plain(rounds=8, local=local))
    outcome = unlearn(
        run,
        ForgetRequest.samples(peer=0, fraction=0.3),
        AtPeer(method="fine-tune", gossip_rounds=5),
    )
    change = outcome.trace["peers_change"]
    np.testing.assert_allclose(
        change / change[0, 0], dilution_weights(run.topology, 0, 5), atol=1e-5
    )


@pytest.mark.parametrize("protocol", [Retrain(), NewtonFisher(residual_cap=100.0)])
def test_no_claim_about_rows_holds_for_nodes(protocol):
    """A forgotten node's loss goes, but its features still reach its neighbours."""
    data, model = peers_of(partition_graph(load_graph("karate"), 3), "sgc")
    run = simulate("ring", data, model, SimulationConfig.plain(rounds=3))
    outcome = unlearn(run, ForgetRequest.samples(peer=0, indices=[1]), protocol)
    assert outcome.certificate.status == "heuristic"
    assert outcome.certificate.epsilon is None
    assert any("independent" in reason for reason in outcome.certificate.reasons)
