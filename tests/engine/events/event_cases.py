"""Small ridge problems under event-driven trainers."""

import numpy as np
import torch

from dfl_unlearn import LocalSteps, PeerData, SimulationConfig, simulate
from dfl_unlearn.engine.failures.plan import FaultPlan
from dfl_unlearn.engine.trainers.asynchronous.ad_psgd import AdPsgd
from dfl_unlearn.engine.trainers.asynchronous.gossip import AsyncGossip
from dfl_unlearn.engine.trainers.asynchronous.pairwise import PairwiseGossip
from dfl_unlearn.engine.trainers.asynchronous.random_walk import RandomWalk
from dfl_unlearn.models.flat import FlatModel

L2, RATE, SIZE = 0.05, 0.1, 5
MODEL = FlatModel(torch.nn.Linear(SIZE, 1, bias=False), "squared-error", l2=L2)
TOKENS = {"account": "randomized", "capacity": 3, "reserve": 2}
TRAINERS = [
    AsyncGossip(exchange="push-pull", merge="age", parts=2, jitter=2.5, **TOKENS),
    PairwiseGossip(),
    AdPsgd(),
    RandomWalk(walkers=3),
]


def named(value):
    return type(value).__name__


def rows(n=6):
    """Peer i has 8 + i rows."""
    draws = np.random.default_rng(0)
    return [
        (draws.normal(size=(8 + i, SIZE)), draws.normal(size=8 + i)) for i in range(n)
    ]


def data_of(peers):
    peers = [tuple(map(torch.from_numpy, peer)) for peer in peers]
    return PeerData.from_tensors(peers, peers[0], num_classes=0, dtype=torch.float64)


def trained(trainer, *faults, topology="ring", n=6, peers=None, local=None, **config):
    """A run in float64 whose peers start apart and take full batches."""
    settings = {
        "rounds": 12,
        "local": LocalSteps(
            **{"batch_size": None, "learning_rate": RATE} | (local or {})
        ),
        "faults": FaultPlan(models=faults, token_timeout=2),
        "dtype": "float64",
        "common_init": False,
        "evaluate_every": 0,
    }
    config = SimulationConfig.plain(trainer=trainer, **settings | config)
    return simulate(topology, data_of(peers or rows(n)), MODEL, config)
