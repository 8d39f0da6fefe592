"""Small runs under a schedule of faults, and a request for them."""

import networkx as nx
import numpy as np
from networks import blobs, full_batch

from dfl_unlearn import ForgetRequest, simulate
from dfl_unlearn.engine.failures.plan import FaultPlan, ScheduledChurn
from dfl_unlearn.engine.record.plan import RecordPlan
from dfl_unlearn.models.zoo import models
from dfl_unlearn.topology.graph import Topology

DATA = {n: blobs([8] * n, dtype=np.float64) for n in range(4, 10)}


def network(graph, plan, *, rounds=4, data=None):
    n = len(graph)
    model = models.build("logistic", input_shape=(6,), num_classes=3, l2=0.1)
    record = RecordPlan(parts=RecordPlan().parts | {"training_residual"})
    config = full_batch("atc", rounds, 0.3, faults=plan, record=record)
    return simulate(
        Topology.from_graph(graph), DATA[n] if data is None else data, model, config
    )


def ring(n, plan, **fields):
    return network(nx.cycle_graph(n), plan, **fields)


def plan_of(*events, models=(), patience=60, restart="checkpoint", **fields):
    churn = ScheduledChurn(
        events=tuple(sorted(events)), restart=restart, checkpoint_every=2
    )
    return FaultPlan(models=(*models, churn), patience=patience, **fields)


def asked(peer=0, request_id="r0"):
    return ForgetRequest.samples(peer=peer, fraction=0.25, request_id=request_id)
