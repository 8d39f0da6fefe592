"""A small run with unequal peers and a falling rate, for requests with a round."""

from dataclasses import replace
from functools import cache

import networkx as nx
import numpy as np
from networks import blobs, full_batch
from oracles.gossip import metropolis_hastings
from oracles.twin import course_of_fine_tuning

from dfl_unlearn import FineTune, ForgetRequest, simulate, zoo

EDGES = [(0, 1), (1, 2), (2, 3), (3, 4), (1, 3)]
NAMES = ["eve", "dan", "cat", "bob", "ann"]
DATA = blobs([12, 7, 9, 10, 8], features=3, dtype=np.float64)
L2, RATE, ROUNDS, SEED, ARRIVAL = 0.3, 0.07, 12, 5, 5
RATES = [RATE] * 7 + [0.4 * RATE] * 5  # it falls two rounds after the request
TUNING = FineTune(rounds=3, learning_rate=0.11)
KINDS = {
    "samples": ForgetRequest.samples(2, [0, 4, 5], round=ARRIVAL),
    "peer": ForgetRequest.whole_peer(3, round=ARRIVAL),
    "class": ForgetRequest.class_(1, round=ARRIVAL),
}


def train(folder=None, **changes):
    model = zoo.build("logistic", input_shape=(3,), num_classes=3, l2=L2)
    config = full_batch("atc", ROUNDS, RATE, seed=SEED, peer_weighting="uniform")
    config = replace(config, local=replace(config.local, lr_steps=((7, 0.4),)))
    graph = nx.relabel_nodes(nx.Graph(EDGES), dict(enumerate(NAMES)))
    return simulate(graph, DATA, model, replace(config, **changes), folder=folder)


trained = cache(train)


def course_in_plain_loops(request):
    return course_of_fine_tuning(
        trained().record.initial.numpy(),
        DATA.store.inputs.numpy(),
        DATA.store.labels.numpy(),
        DATA.owner,
        request.mask(DATA),
        seed=SEED,
        keep_labels=request.kind == "class",
        arrival=request.round or ROUNDS,
        tuning_rounds=TUNING.rounds,
        tuning_rate=TUNING.learning_rate,
        rates=RATES,
        weights=metropolis_hastings(5, EDGES),
        l2=L2,
    )


def at_peers(table, metric, world="after"):
    rows = table.filter(metric=metric, world=world).rows
    return np.array([row["value"] for row in rows if row["peer"] >= 0])
