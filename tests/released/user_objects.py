"""A user's objects, from which a sweep derives the identity of its cases."""

PROGRAM = """
from dataclasses import dataclass, field

import networkx as nx
import pandas as pd
import torch
from torch import nn

import dfl_unlearn as dfl
from dfl_unlearn.evaluation.metrics import measures
from dfl_unlearn.graph import GraphParts, from_networkx, peers_of
from dfl_unlearn.unlearning.contracts import unlearners

STEPS = dfl.SimulationConfig(rounds=3, local=dfl.LocalSteps(learning_rate=0.25))
REQUEST = dfl.ForgetRequest.samples(1, [0, 2])

@dataclass(frozen=True, kw_only=True)
class Own:
    factor: float = 0.5
    if hasattr(dfl, "ProtocolSupport"):
        supports = dfl.ProtocolSupport(reads={"models"})

    def unlearn(self, run, request, rng):
        return STEPS

@dataclass(frozen=True, kw_only=True)
class Derived(unlearners.get("projected-ascent")):
    weights: tuple = field(default_factory=tuple)
    share: float = 0.75

@measures(set="forget")
def metric(view):
    return REQUEST

module = nn.Sequential(nn.Linear(2, 3), nn.ReLU(), nn.Linear(3, 2))
nn.utils.vector_to_parameters(torch.arange(17.0) / 32, module.parameters())
x, y = torch.arange(40.0).view(20, 2), torch.arange(20) % 2
x_values = [k % 7 for k in range(60)]
rows = pd.DataFrame({"x": x_values, "c": list("abc" * 20), "y": [0, 1] * 30})
club = from_networkx(nx.relabel_nodes(nx.karate_club_graph(), str), "club")
parts = GraphParts(graph=club, owner=torch.arange(34).numpy() // 12, peers=3)
nodes, gnn = peers_of(parts, "sgc")
OBJECTS = {
    "protocol": Own,
    "subclass": Derived,
    "metric": metric,
    "module": module,
    "model": dfl.FlatModel.from_module(module, "cross-entropy", l2=0.125),
    "tensors": dfl.PeerData.from_tensors([(x[:7], y[:7]), (x[7:], y[7:])], (x, y)),
    "table": dfl.PeerData.from_table(rows, "y", peers=3, one_hot=True),
    "nodes": nodes,
    "graph model": gnn.starting_from(torch.zeros(gnn.size)),
}
"""

# Models that are built from our own classes, with stated weights; ``DRAWN`` has them as
# we draw them.
MODELS = """
import torch
from torch import nn

import dfl_unlearn as dfl
from dfl_unlearn.graph import load_graph, partition_graph, peers_of

def built(name, shape=(4,), classes=3, **options):
    return dfl.zoo.build(name, input_shape=shape, num_classes=classes, **options)

def wrapped(loss, *layers):
    return dfl.FlatModel.from_module(nn.Sequential(*layers), loss, start="fresh")

class Gain(nn.Module):
    def __init__(self):
        super().__init__()
        self.gain = nn.Parameter(torch.full((3,), 1.5))

class Own(dfl.FlatModel):
    def __init__(self, factor):
        super().__init__(nn.Linear(2, 3), "cross-entropy")
        self._factor = factor

DRAWN = {
    "smooth": built("mlp", hidden=(5,), smooth=True),
    "resnet": built("resnet8", (3, 8, 8)),
    "huber": built("huber-network", classes=2, width=6),
    "ridge": built("ridge-head"),
    "tokens": wrapped(nn.SmoothL1Loss(beta=0.75), nn.Embedding(7, 2), nn.GRU(2, 1)),
    "gain": wrapped("cross-entropy", nn.Linear(2, 3), nn.LayerNorm(3), Gain()),
    "own": Own(factor=2),
    "gat": peers_of(partition_graph(load_graph("karate"), peers=1), "gat")[1],
}
OBJECTS = {k: x.starting_from(torch.ones(x.size)) for k, x in DRAWN.items()}
OBJECTS["linearized"] = dfl.linearized(OBJECTS["smooth"], l2=0.5)
DRAWN["linearized"] = dfl.linearized(DRAWN["smooth"], l2=0.5, seed=4)
"""


LANGUAGE = """
import torch

from dfl_unlearn.language import LanguageModel, LoraModel
from dfl_unlearn.language.tiny import TinySpec, authors, untrained

tiny = untrained(authors(2), TinySpec(width=8, layers=1))
parts = tiny.network(torch.arange(tiny.size) % 7 / 8), tiny.encoder, tiny.texts
OBJECTS = {"language model": LanguageModel(*parts)}
for kind in ("factor", "freeze_a", "residual"):
    OBJECTS[kind] = LoraModel(*parts, rank=2, aggregation=kind)
"""


def objects(program=PROGRAM):
    scope = {"__name__": "__main__"}
    exec(program, scope)
    return scope["OBJECTS"]


def identities():
    """Return each object's digest, and the name by which a sweep calls a model."""
    from dfl_unlearn import FlatModel, Sweep
    from dfl_unlearn.experiment.sweeps.case_input_digests import input_digests

    given = objects() | objects(f"{MODELS}OBJECTS = DRAWN") | objects(LANGUAGE)
    models = [each for each in given.values() if isinstance(each, FlatModel)]
    names = Sweep(base={}, axes={"model": models}).axes
    return input_digests({"case": given})["case"] | names
