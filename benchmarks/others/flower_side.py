"""Flower's side of ``peers.py``: federated averaging in its simulation engine.

Flower has no gossip, so a server averages all peers in every round. It gets one Ray
actor per core, which caches its module and the data between messages. Ray is started as
for this package's workers, on loopback only.
"""

import os
import tempfile
import time
from functools import cache
from pathlib import Path

os.environ.update(FLWR_TELEMETRY_ENABLED="0", FLWR_DISABLE_UPDATE_CHECK="1")

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from others.job import Job, module_of
from others.loop_side import epoch

from dfl_unlearn.engine.ray.runtime import ray_session
from dfl_unlearn.flower import _compat

FILES = "inputs.npy", "labels.npy"


@cache
def _kept(name: str, folder: str):
    """Return an actor's module, all peers' data, and its random generator."""
    rows = [np.load(Path(folder, f), mmap_mode="c", allow_pickle=False) for f in FILES]
    return module_of(name), *map(torch.from_numpy, rows), torch.Generator()


def _train(message, context):
    told, peer = message.content["config"], int(context.node_config["partition-id"])
    module, inputs, labels, draws = _kept(told["model"], told["folder"])
    module.load_state_dict(message.content["arrays"].to_torch_state_dict())
    epoch(
        module,
        torch.optim.SGD(module.parameters(), lr=told["rate"]),
        rows=(inputs[peer], labels[peer]),
        batch_size=told["batch"],
        draws=draws,
    )
    count = MetricRecord({"num-examples": len(labels[peer])})
    content = {"arrays": ArrayRecord(module.state_dict()), "metrics": count}
    return Message(RecordDict(content), reply_to=message)


class OfAll(FedAvg):
    """FedAvg that raises if any client fails."""

    def aggregate_train(self, server_round, replies):
        replies = list(replies)
        if failed := [reply.error.reason for reply in replies if reply.has_error()]:
            raise RuntimeError(f"a client of Flower failed: {failed[0]}")
        return super().aggregate_train(server_round, replies)


def race(job: Job, *, cores: int) -> tuple[list[float], torch.Tensor]:
    """Train a job of ``peers.py``; all peers end with the server's model."""
    n, local, module = job.data.n, job.config.local, job.module()
    client, server, ends = ClientApp(), ServerApp(), []
    client.train()(_train)

    @server.main()
    def main(grid, context):
        told = {"rate": local.learning_rate, "batch": local.batch_size}
        strategy = OfAll(fraction_evaluate=0, min_train_nodes=n, min_available_nodes=n)
        result = strategy.start(
            grid,
            ArrayRecord(module.state_dict()),
            job.config.rounds,
            train_config=ConfigRecord({"model": job.name, "folder": folder, **told}),
            evaluate_fn=lambda *_: ends.append(time.perf_counter()),
        )
        module.load_state_dict(result.arrays.to_torch_state_dict())

    paths = str(Path(__file__).parents[1]), os.getenv("PYTHONPATH")
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))  # for the actors
    with (
        tempfile.TemporaryDirectory() as folder,
        ray_session(cores),
        _compat.silence_flower_log(),
    ):
        from flwr.simulation import run_simulation

        store = job.data.store
        for name, rows in zip(FILES, (store.inputs, store.labels), strict=True):
            by_peer = rows.unflatten(0, (n, -1)).numpy()
            np.save(Path(folder, name), by_peer, allow_pickle=False)
        one = {"client_resources": {"num_cpus": 1, "num_gpus": 0}}
        run_simulation(server, client, n, backend_config=one)
    params = torch.nn.utils.parameters_to_vector(module.parameters()).detach()
    return ends[1:], params.expand(n, -1)  # it evaluates before the first round too
