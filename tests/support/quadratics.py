"""Least squares at eight unlike peers of unlike degrees, for second implementations."""

import networkx as nx
import numpy as np
import torch

from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.engine.failures.plan import FaultPlan
from dfl_unlearn.models.zoo import models
from dfl_unlearn.simulation.simulator import initial_state, simulate
from dfl_unlearn.topology.graph import Topology

N, P, ROWS, RATE, L2 = 8, 10, 12, 0.1, 0.5
_rng = np.random.default_rng(0)
A, B = _rng.normal(size=(N, ROWS, P)), _rng.normal(size=(N, ROWS))
_pairs = list(zip(torch.tensor(A), torch.tensor(B), strict=True))
DATA = PeerData.from_tensors(_pairs, test=_pairs[0])
MODEL = models.build("linear", input_shape=(P,), num_classes=0, l2=L2, bias=False)
NETWORK = Topology.from_graph(nx.lollipop_graph(6, 2))
W = NETWORK.weights.toarray()
STILL = LocalSteps(batch_size=None, learning_rate=1e-300)
"""Steps that change no bit, so that peers only average."""


def gradient(i, x):
    return A[i].T @ (A[i] @ x - B[i]) / ROWS + L2 * x


def step(i, x, t):
    return x - RATE * gradient(i, x)


def trained(trainer, *faults, network=NETWORK, **fields):
    settings = {
        "rounds": 8,
        "local": LocalSteps(batch_size=None, learning_rate=RATE),
        "faults": FaultPlan(models=faults),
        "common_init": False,
        "dtype": "float64",
        "evaluate_every": 0,
    }
    config = SimulationConfig.plain(trainer=trainer, **settings | fields)
    return simulate(network, DATA, MODEL, config)


def first(run):
    return initial_state(MODEL, N, run.config, run.rng).params.numpy().copy()


def assert_close(run, expected):
    np.testing.assert_allclose(run.state.params, expected, rtol=0, atol=1e-12)
