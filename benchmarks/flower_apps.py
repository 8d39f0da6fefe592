"""Overhead of Flower apps among peers: per message, and per round against Flower.

    python benchmarks/flower_apps.py            # both parts
    python benchmarks/flower_apps.py messages

The message time is the median CPU time between consecutive client calls, with clients
that only unpack and pack their arrays. A second value is the round's time per client,
which includes the server's aggregation, its verification and gossip.

The round time is the median wall time of ``experiments/flower_app`` with eight clients
that train and evaluate. Flower's engine gets one Ray actor per core, at most eight;
ours uses one thread. The first round includes startup and is shown separately.
"""

import argparse
import os
import time
from dataclasses import replace
from pathlib import Path

APP = Path(__file__).resolve().parents[1] / "experiments" / "flower_app"
os.environ["FLWR_TELEMETRY_ENABLED"] = "0"
os.environ["PYTHONPATH"] = os.pathsep.join([str(APP), os.getenv("PYTHONPATH", "")])

import numpy as np
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

from dfl_unlearn.engine.available_resources import cores
from dfl_unlearn.engine.ray.runtime import ray_session
from dfl_unlearn.flower import _compat, run_app
from dfl_unlearn.flower.app_loading import load_app

PEERS = 8
SIZES = ((100_000, 40), (814_000, 10), (10_000_000, 3))  # parameters, rounds


def message_seconds(parameters: int, rounds: int) -> tuple[float, float]:
    client, server, stamps = ClientApp(), ServerApp(), []

    @client.train()
    def train(message, context):
        stamps.append(time.process_time())
        arrays = [x + 1 for x in message.content["arrays"].to_numpy_ndarrays()]
        told = MetricRecord({"num-examples": 1})
        content = RecordDict({"arrays": ArrayRecord(arrays), "metrics": told})
        return Message(content, reply_to=message)

    @server.main()
    def main(grid, context):
        start = ArrayRecord(np.split(np.zeros(parameters, np.float32), 4))
        FedAvg(fraction_evaluate=0).start(grid, start, rounds + 2)

    run_app((client, server), peers=PEERS, progress=False)
    calls = np.reshape(stamps[-(rounds + 1) * PEERS :], (-1, PEERS))
    return np.median(np.diff(calls)), np.median(np.diff(calls[:, 0])) / PEERS


def round_seconds(engine, rounds: int) -> tuple[float, float, float]:
    """Return the first round's time, the median of the others, and the accuracy."""
    app = load_app(APP, {"num-server-rounds": rounds + 1}, {})
    from digits_app import server_app

    config, inner, evaluate = dict(app.config), app.client, server_app.evaluate
    client, server, stamps, scores = ClientApp(), ServerApp(), [], []

    def configured(message, context):  # run_simulation has no run configuration
        return inner(message, replace(context, run_config=config))

    def stamped(*given):
        stamps.append(time.perf_counter())
        scores.append(evaluate(*given)["accuracy"])

    client.train()(configured)
    client.evaluate()(configured)
    server.main()(lambda grid, c: app.server(grid, replace(c, run_config=config)))
    server_app.evaluate, began = stamped, time.perf_counter()
    engine(client, server)
    server_app.evaluate = evaluate
    return stamps[1] - began, float(np.median(np.diff(stamps[1:]))), scores[-1]


def ours(client: ClientApp, server: ServerApp) -> None:
    run_app((client, server), peers=PEERS, progress=False)


def flowers(client: ClientApp, server: ServerApp) -> None:
    one = {"client_resources": {"num_cpus": 1, "num_gpus": 0}}
    with ray_session(min(cores(), PEERS)), _compat.silence_flower_log():
        from flwr.simulation import run_simulation

        run_simulation(server, client, PEERS, backend_config=one)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("part", nargs="?", choices=("messages", "rounds"))
    parser.add_argument("--rounds", type=int, default=15)
    given = parser.parse_args()
    torch.set_num_threads(1)
    if given.part != "rounds":
        for parameters, rounds in SIZES:
            alone, share = message_seconds(parameters, rounds)
            print(
                f"message of {parameters:,} parameters: {1000 * alone:.1f} ms, "
                f"with averaging {1000 * share:.1f} ms"
            )
    if given.part != "messages":
        medians = []
        for name, engine in (("run_app", ours), ("Flower's engine", flowers)):
            first, median, accuracy = round_seconds(engine, given.rounds)
            medians.append(median)
            print(
                f"{name}: {median:.3f} s a round, the first {first:.1f} s; "
                f"accuracy {accuracy:.2f}"
            )
        print(f"ratio {medians[0] / medians[1]:.2f}")


if __name__ == "__main__":
    main()
