"""A user's objects, whose digests in ``digests.json`` come from the releases.

Run this file with a release first on the import path, to print its entry.
"""

import json
import sys

PROGRAM = """
from dataclasses import dataclass, field

import networkx as nx
import pandas as pd
import torch
from torch import nn

import dfl_unlearn as dfl
from dfl_unlearn.evaluation.metrics import measures
from dfl_unlearn.graph.own import from_networkx
from dfl_unlearn.graph.partition import GraphParts, peers_of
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
rows = pd.DataFrame({"x": range(60), "c": list("abc" * 20), "y": [0, 1] * 30})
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


def objects(program=PROGRAM):
    scope = {"__name__": "__main__"}
    exec(program, scope)
    return scope["OBJECTS"]


if __name__ == "__main__":
    from dfl_unlearn.experiment.sweeps.case_input_digests import input_digests

    json.dump(input_digests({"case": objects()})["case"], sys.stdout)
