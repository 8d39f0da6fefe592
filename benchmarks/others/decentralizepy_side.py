"""decentralizepy's side of ``against_decentralizepy.py`` and ``peers.py``.

Each peer is a forked process, so it inherits the data, initial model and imports.
decentralizepy builds the dataset and model by name from the classes of this module.
"""

import contextlib
import json
import logging
import multiprocessing
import resource
import socket
import tempfile
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from multiprocessing.connection import wait
from pathlib import Path
from typing import TYPE_CHECKING

import decentralizepy.training.Training  # noqa: F401
import numpy as np
import torch
from decentralizepy.datasets.Dataset import Dataset
from decentralizepy.graphs.Graph import Graph
from decentralizepy.mappings.Linear import Linear
from decentralizepy.models.Model import Model
from decentralizepy.node.DPSGDNode import DPSGDNode
from decentralizepy.node.EpidemicLearning.EL_Local import EL_Local
from decentralizepy.node.EpidemicLearning.EL_Oracle_Client import EL_Oracle_Client
from decentralizepy.node.EpidemicLearning.EL_Oracle_TopologyBuilder import (
    EL_Oracle_TopologyBuilder,
)
from torch.utils.data import DataLoader, TensorDataset

from dfl_unlearn import TrainedRun

if TYPE_CHECKING:
    from others.job import Job

HOST = "127.0.0.1"
NODES = {
    "static": DPSGDNode,
    "epidemic-oracle": EL_Oracle_Client,
    "epidemic-local": EL_Local,
}
PATIENCE_S = 900  # timeout if no process exits


class Rows(Dataset):
    """A peer's samples from our run, and the test set."""

    run: "TrainedRun | Job"

    def get_trainset(self, batch_size=1, shuffle=False):
        """Return the peer's batches."""
        own = self.run.data.local(self.rank)
        return DataLoader(TensorDataset(own.inputs, own.labels), batch_size, shuffle)

    def get_testset(self):
        """Return the test set as one batch."""
        return self.run.data.test

    @torch.no_grad()
    def test(self, model, loss):
        """Return accuracy and loss."""
        rows = self.get_testset()
        out = model(rows.inputs)
        right = out.argmax(dim=1) == rows.labels
        return right.double().mean().item(), loss(out, rows.labels).item()


class TimedRows(Rows):
    """Records a peer's round start times and final parameters in shared memory."""

    clock: torch.Tensor  # (N, T + 1)
    params: torch.Tensor  # (N, P)
    done = 0

    def get_trainset(self, batch_size=1, shuffle=False):
        """Return the peer's batches; called once per round."""
        self.clock[self.rank, self.done] = time.perf_counter()
        self.done += 1
        return super().get_trainset(batch_size, shuffle)

    @torch.no_grad()
    def test(self, model, loss):
        """Store the parameters instead of evaluating them."""
        self.clock[self.rank, self.done] = time.perf_counter()
        self.params[self.rank] = torch.nn.utils.parameters_to_vector(model.parameters())
        return float("nan"), float("nan")


class FirstModel(Model):
    """The initial model of our run."""

    module: torch.nn.Module

    def __init__(self) -> None:
        """Take this process's copy of it."""
        super().__init__()
        self.inner = self.module

    def forward(self, inputs):
        """Return the logits."""
        return self.inner(inputs)


def repeat(
    run: TrainedRun, name: str, *, degree: int, port: int
) -> tuple[np.ndarray, float]:
    """Repeat our run; return the mean accuracy per evaluation, and CPU seconds."""
    first = run.record.initial[0]
    FirstModel.module = run.model.standalone(first).requires_grad_()
    FirstModel.module.load_state_dict(run.model.state_dict(first))
    return _train(run, name, rows=Rows, degree=degree, port=port)


def race(job: "Job", *, port: int) -> tuple[list[float], torch.Tensor]:
    """Train a job of ``peers.py``; round end times are means over peers."""
    n, rounds = job.data.n, job.config.rounds
    FirstModel.module = job.module()
    TimedRows.clock = torch.zeros(n, rounds + 1, dtype=torch.float64).share_memory_()
    TimedRows.params = torch.zeros(n, len(job.first)).share_memory_()
    job = replace(job, config=replace(job.config, evaluate_every=rounds))
    _train(job, "static", rows=TimedRows, degree=4, port=port)
    return TimedRows.clock.mean(0)[1:].tolist(), TimedRows.params


def _train(
    run: "TrainedRun | Job", name: str, *, rows: type[Rows], degree: int, port: int
) -> tuple[np.ndarray, float]:
    Rows.run, n, config = run, run.data.n, run.config
    check_ports(port, n)
    torch.optim.SGD(FirstModel().parameters()).step()  # exclude its imports from timing
    graph = Graph(n)
    # Lists: EL_Local samples from them, which Python 3.11 does not allow for its sets.
    graph.adj_list = [list(run.topology.graph[peer]) for peer in range(n)]
    with tempfile.TemporaryDirectory() as folder:
        settings = settings_of(run, Path(folder), rows=rows, degree=degree, port=port)
        shared = (0, Linear(1, n), graph, settings, config.rounds, folder)
        options = {
            "weights_store_dir": folder,
            "log_level": logging.WARNING,
            "test_after": config.evaluate_every,
            "train_evaluate_after": config.rounds + 1,  # never: it draws a figure
            "reset_optimizer": 0,
        }
        jobs = [partial(NODES[name], peer, *shared, **options) for peer in range(n)]
        if name == "epidemic-oracle":
            jobs.append(
                partial(EL_Oracle_TopologyBuilder, -1, *shared, logging.WARNING)
            )
        seconds = run_all(jobs)
        files = (Path(folder, f"{peer}_results.json") for peer in range(n))
        curves = [list(json.loads(f.read_text())["test_acc"].values()) for f in files]
    return np.mean(curves, axis=0), seconds


def settings_of(
    run: "TrainedRun | Job", folder: Path, *, rows: type[Rows], degree: int, port: int
) -> dict:
    """Return decentralizepy's configuration, and write the file of its addresses."""
    addresses, local = folder / "addresses.json", run.config.local
    addresses.write_text(json.dumps({"0": HOST}))
    return {
        "DATASET": {
            "dataset_package": __name__,
            "dataset_class": rows.__name__,
            "model_class": "FirstModel",
            "random_seed": 1000 * run.config.public_seed,  # it adds the peer's number
            "train_dir": folder,
            "test_dir": folder,
        },
        "OPTIMIZER_PARAMS": {
            "optimizer_package": "torch.optim",
            "optimizer_class": "SGD",
            "lr": local.learning_rate,
        },
        "TRAIN_PARAMS": {
            "training_package": "decentralizepy.training.Training",
            "training_class": "Training",
            # Epochs are given in steps too, since full_epochs formats every batch.
            "rounds": int(local.per_round(run.data.sizes)[0]),
            "batch_size": local.batch_size,
            "shuffle": True,
            "loss_package": "torch.nn",
            "loss_class": "CrossEntropyLoss",
        },
        "COMMUNICATION": {
            "comm_package": "decentralizepy.communication.TCP",
            "comm_class": "TCP",
            "addresses_filepath": addresses,
            "offset": port + 1,
            "recv_timeout": 5000,  # ms; with the default 50, waiting costs CPU time
        },
        "SHARING": {
            "sharing_package": "decentralizepy.sharing.PlainAverageSharing",
            "sharing_class": "PlainAverageSharing",
        },
        "NODE": {"graph_degree": degree},
    }


def check_ports(first: int, peers: int) -> None:
    """Check that the ports are free, so that peers reach no other program."""
    for port in range(first, first + 2 * peers + 1):
        try:
            socket.create_server((HOST, port)).close()
        except (OSError, OverflowError) as error:
            raise SystemExit(
                f"--port: {port} must be free ({error}); choose another"
            ) from error


def run_all(jobs: list[Callable[[], object]]) -> float:
    """Run processes until all end or one fails; return their CPU seconds."""
    began, running = _children_seconds(), []
    with contextlib.ExitStack() as stack:
        for job in jobs:
            process = multiprocessing.get_context("fork").Process(target=job)
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            running.append(process)
        while running:
            ended = wait([process.sentinel for process in running], PATIENCE_S)
            if not ended:
                raise SystemExit(f"decentralizepy: no peer ended in {PATIENCE_S} s")
            for process in [each for each in running if each.sentinel in ended]:
                process.join()
                running.remove(process)
                if process.exitcode:
                    raise SystemExit("decentralizepy: a peer failed, see above")
    return _children_seconds() - began


def _children_seconds() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime
