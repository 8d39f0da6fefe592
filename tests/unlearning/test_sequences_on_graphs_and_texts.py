"""The generated sequences for runs on graphs, texts and pictures; see tests/sequences.

Each sequence is played in two worlds that differ in the first request's forget set.
"""

import random
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import product

import numpy as np
import pytest
from scipy.sparse import csr_array
from sequences.events import STEPS, Request
from sequences.settings import FOUR_FAULTS
from sequences.worlds import BASE, Player, Step, World

from dfl_unlearn import (
    AtPeer,
    DpGossip,
    FastRetrain,
    FineTune,
    ForgetRequest,
    LocalSteps,
    SimulationConfig,
    simulate,
    unlearn,
)
from dfl_unlearn.accounting.certificate import CLAIMED
from dfl_unlearn.engine.failures.fault_models import MessageLoss
from dfl_unlearn.engine.failures.plan import FaultPlan
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.graph import Gcn, GraphParts, load_graph, peers_of
from dfl_unlearn.graph.data import sorted_edges
from dfl_unlearn.graph.networks.models import GraphModel
from dfl_unlearn.unlearning.contracts import methods

pytestmark = pytest.mark.filterwarnings("ignore")

NODES = [2, 3, 13, 25]  # of two owners
OTHER = World(changed=tuple(NODES))
GRAPH_REQUESTS = (
    ForgetRequest.graph(nodes=[f"n{33 - k}" for k in NODES]),
    ForgetRequest.graph(edges=[(0, 1), (4, 10), (26, 29)]),
    ForgetRequest.graph(2, nodes=[32, 33], features="all"),
    ForgetRequest.whole_peer(2, departure="leave"),
)
TEXT_METHODS = "lune", "lune in cycles", "npo", "scope-aware", "dual-optim"
TEXT_REQUESTS = ForgetRequest.samples(0, [0, 1]), ForgetRequest.whole_peer(1)


@dataclass(frozen=True)
class GivenRequest(Request):
    request: ForgetRequest = field(default=None, compare=False)

    def outcome(self, run):
        return unlearn(run, self.request, self.protocol)


def graph_setting(backbone, **options):
    def train(other):
        test = np.arange(34) % 4 == 3
        graph = replace(load_graph("karate"), train=~test, test=test, val=test & ~test)
        graph = replace(graph, names=[f"n{33 - k}" for k in range(34)])
        if other:
            features, labels = graph.x.toarray(), graph.y.copy()
            features[NODES] = 0.1
            labels[NODES] = 1 - labels[NODES]
            kept = graph.edges[~np.isin(graph.edges, NODES).any(axis=1)]
            edges = sorted_edges(np.vstack([kept, [(2, 5), (3, 6), (13, 14)]]))
            graph = replace(graph, x=csr_array(features), y=labels, edges=edges)
        owner = np.repeat([1, 0, 2], [16, 7, 11])
        parts = GraphParts(graph=graph, owner=owner, peers=3)
        config = SimulationConfig.plain(rounds=2, evaluate_every=0, **options)
        return simulate("path", *peers_of(parts, backbone), config)

    protocols = {
        name: name
        for name in methods
        if methods.get(name).__module__.startswith("dfl_unlearn.graph.")
    }
    protocols["gnn-delete"] = methods.build("gnn-delete", epochs=2)
    protocols["fast-retrain"] = FastRetrain(hops=6)
    protocols["newton-fisher"] = "newton-fisher"
    return train, protocols, GRAPH_REQUESTS


def text_setting(peers, *names, **options):
    pytest.importorskip("transformers")
    pytest.importorskip("peft")
    from language import small_language

    from dfl_unlearn.language import Npo, TextSteps

    def train(other):
        data, model = getattr(small_language, peers)()
        if other:
            model = model.on([*model.texts[-2:], *model.texts[2:]])
        config = SimulationConfig.plain(rounds=2, evaluate_every=0, **options)
        return simulate("path", data, model, config)

    def shortened(name):
        if name == "lune in cycles":
            steps = TextSteps(count=2)
            return AtPeer.for_network("lune", steps=steps, answers="base", cycles=2)
        steps = TextSteps(count=1)
        if name in ("dual-optim", "scope-aware"):
            return methods.build(name, base=Npo(steps=steps))
        return methods.build(name, steps=steps)

    return train, {name: shortened(name) for name in names}, TEXT_REQUESTS


SETTINGS = {
    "linear GNN": lambda: graph_setting("sgc", local=LocalSteps(batch_size=None)),
    "GCN": lambda: graph_setting(
        Gcn(hidden=4), local=LocalSteps(batch_size=4, momentum=0.5)
    ),
    "GNN with lost messages": lambda: graph_setting(
        "sgc", faults=FaultPlan(models=(MessageLoss(p=0.1),))
    ),
    "private GNN": lambda: graph_setting("sgc", trainer=DpGossip(noise_multiplier=2.0)),
    "texts": lambda: text_setting("text_peers", *TEXT_METHODS),
    "pictures": lambda: text_setting("picture_peers", "siu"),
}


def played(setting, place, count=None):
    """Play ``count`` longer sequences (None: all); return the faults and the claims."""
    train, protocols, requests = SETTINGS[setting]()
    protocols |= {"retrain": "retrain", "fine-tune": FineTune(rounds=1)}
    player = Player(setting, place)
    for world in (BASE, OTHER):
        run = train(world == OTHER)
        player.steps[(), world] = Step(first=run, run=run)
    assert not player.after(()).models.equal(player.after((), OTHER).models)

    events = [
        GivenRequest(name, "", protocol, request.kind, request)
        for request, (name, protocol) in product(requests, protocols.items())
    ]
    first, later = events[: len(protocols)], events[len(protocols) :]
    accepted = [each for each in first if player.after((each,)).run is not None]
    longer = [*product(accepted, later), *product(STEPS, accepted)]
    draws = random.Random(setting)
    longer += [(*pair, draws.choice(later)) for pair in product(accepted, STEPS)]
    chosen = [*product(first), *draws.sample(longer, count or len(longer))]

    faults, claims = [], 0
    prefixes = (each[: end + 1] for each in chosen for end in range(len(each)))
    for sequence in dict.fromkeys(prefixes):
        step, names = player.after(sequence), " > ".join(map(str, sequence))
        if step.run is None:
            if not isinstance(step.error, DflUnlearnError):
                faults.append((repr(step.error), names))
            continue
        if not step.run.carried_out:
            continue
        if has_forgotten_nodes(step.run.model):
            faults.append(("the graph has the forgotten nodes", names))
        claim = step.run.certificates[0]
        if claim is not None and claim.status in CLAIMED:
            claims += 1
            if not are_alike(step.models, player.after(sequence, OTHER).models, claim):
                faults.append(("the models depend on the forget set", names))
    return faults, claims


def are_alike(one, other, claim):
    """Equal, or with the same noise and within the sensitivity of one minimizer."""
    if not claim.noise_std:
        return one.equal(other)
    return (one - other).norm(dim=-1).max() <= 2 * claim.sensitivity


def has_forgotten_nodes(model):
    if not isinstance(model, GraphModel):
        return False
    return model.graph.x[NODES].nnz or np.isin(model.graph.edges, NODES).any()


@pytest.mark.matrix(cover=(), also=["8-texts", "8-GCN"])
@pytest.mark.parametrize("setting", SETTINGS)
@pytest.mark.parametrize(
    "count",
    [
        pytest.param(8, marks=pytest.mark.long),
        pytest.param(None, marks=pytest.mark.slow),
    ],
)
def test_guarantees_stay_true_and_errors_are_refusals(setting, count, tmp_path):
    faults, claims = played(setting, tmp_path, count)
    assert faults == []
    assert claims > (0 if count else 10)


@pytest.mark.long
def test_a_graph_that_keeps_its_nodes_is_found(tmp_path, monkeypatch):
    monkeypatch.setattr(GraphModel, "without", lambda self, request: self)
    faults, _ = played("GNN with lost messages", tmp_path, 1)
    assert ("the models depend on the forget set", "retrain() of nodes") in faults
    assert ("the graph has the forgotten nodes", "retrain() of nodes") in faults


@pytest.mark.long
@pytest.mark.parametrize("kind", ["graph", "texts"])
@pytest.mark.parametrize(
    "models",
    [
        pytest.param(FOUR_FAULTS, id="all"),
        *(pytest.param((one,), marks=pytest.mark.slow) for one in FOUR_FAULTS),
    ],
)
def test_transient_faults_refuse_no_method(kind, models):
    def accepted(faults):
        if kind == "graph":
            train, protocols, requests = graph_setting("sgc", faults=faults)
        else:
            train, protocols, requests = text_setting(
                "text_peers", *TEXT_METHODS, faults=faults
            )
        run = train(False)
        for name, protocol in protocols.items():
            with suppress(DflUnlearnError):
                outcome = unlearn(run, requests[0], protocol)
                yield name, outcome.status

    reliable = dict(accepted(FaultPlan()))
    assert len(reliable) >= 4
    assert dict(accepted(FaultPlan(models=models))) == reliable
