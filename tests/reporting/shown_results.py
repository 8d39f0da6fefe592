"""Small comparisons and studies, for tests that compare all their outputs."""

from functools import cache
from unittest import mock

import networkx as nx

import dfl_unlearn as dfl
from dfl_unlearn.unlearning import quick_sample

# The names are numbers, and none is its peer's index.
GRAPH = nx.Graph([(11, 12), (12, 13), (13, 14), (14, 15), (15, 12)])
ROUNDS = 8
PROTOCOLS = ("fine-tune", "newton-fisher", "salun")
REQUESTS = {
    "samples": dfl.ForgetRequest.samples("13", fraction=0.3),
    "peer": dfl.ForgetRequest.whole_peer("13"),
    "class": dfl.ForgetRequest.class_(1),
}
AXES = {
    1: {"rounds": [4, ROUNDS]},
    2: {"rounds": [4, ROUNDS], "learning_rate": [0.05, 0.4]},
}
# A recovery curve ends at the table's score only if it leaves no sample out.
whole_curves = mock.patch.object(quick_sample, "CURVE_SAMPLES", 1000)


@cache
def data():
    return dfl.PeerData.load("digits", peers=5, partition="dirichlet")


@cache
def trained():
    return dfl.simulate(GRAPH, data(), "logistic", rounds=ROUNDS)


@cache
@whole_curves
def comparison(kind):
    return dfl.compare(trained(), REQUESTS[kind], PROTOCOLS)


@whole_curves
def study(kind, axes, folder):
    return dfl.benchmark(
        GRAPH,
        data(),
        request=REQUESTS[kind],
        protocols={"Baseline": "fine-tune", "Ours": "newton-fisher", "Gold": "retrain"},
        seeds=[0, 1],
        jobs=1,
        folder=folder,
        **AXES[axes],
    )
