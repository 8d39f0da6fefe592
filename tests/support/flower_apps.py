"""Small Flower apps of both styles, made of one function that trains."""

from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

from dfl_unlearn.flower.client_calls import (
    build_client_context,
    call_client_app,
    copy_records,
)
from dfl_unlearn.flower.in_process_grid import LocalGrid
from dfl_unlearn.rng import RngTree

DIGITS = Path(__file__).parents[2] / "experiments" / "flower_app"
# On a path of four where peer i adds i, by hand: after one round, and after two.
PATH_OF_FOUR = ([1 / 3, 1, 2, 8 / 3], [8 / 9, 19 / 9, 35 / 9, 46 / 9])


def adds(x, peer, config):
    return x + peer


def draws(x, peer, config):
    return 0.9 * x + peer + np.random.rand(*x.shape)  # noqa: NPY002


def descends(x, peer, config):
    for _ in range(5):
        x = x - 0.05 * (1 + peer) * np.tanh(x - peer)
    return x


def reply(message, arrays=None, **metrics):
    content = RecordDict({"metrics": MetricRecord({"num-examples": 10, **metrics})})
    if arrays is not None:
        content["arrays"] = ArrayRecord(arrays)
    return Message(content, reply_to=message)


def client(step=adds, *, unequal=False, evaluates=True):
    app = ClientApp()

    @app.train()
    def train(message, context):
        peer = context.node_config["partition-id"]
        x, *counters = message.content["arrays"].to_numpy_ndarrays(keep_input=False)
        x = step(x, peer, message.content["config"])
        told = {"num-examples": 10 + 7 * peer * unequal, "partition-id": peer}
        return reply(message, [x, *(np.array(c + peer) for c in counters)], **told)

    def evaluate(message, context):
        return reply(message, x=float(message.content["arrays"]["0"].numpy()[0]))

    if evaluates:
        app.evaluate()(evaluate)
    return app


def server(rounds=2, strategy=FedAvg, *, start=None, **options):
    app = ServerApp()

    @app.main()
    def main(grid, context):
        arrays, config = ArrayRecord(start or [np.zeros(1)]), ConfigRecord({"lr": 1.0})
        strategy(**options).start(grid, arrays, rounds, train_config=config)

    return app


def new_app(step=adds, rounds=2, *, nodes=2, share=1.0, evaluated=1.0):
    options = {"fraction_train": share, "fraction_evaluate": evaluated}
    return client(step), server(rounds, min_available_nodes=nodes, **options)


def old_app(step=adds, rounds=2, *, nodes=2, share=1.0, evaluated=1.0, asks=False):
    class Client(NumPyClient):
        def __init__(self, context):
            self.peer = context.node_config["partition-id"]

        def get_parameters(self, config):
            return [np.zeros(1)]

        def fit(self, parameters, config):
            return [step(parameters[0], self.peer, config)], 10, {}

        def evaluate(self, parameters, config):
            return 0.5, 10, {"x": float(parameters[0][0])}

    def server_fn(context):
        strategy = OldFedAvg(
            initial_parameters=None if asks else ndarrays_to_parameters([np.zeros(1)]),
            min_available_clients=nodes,
            fraction_fit=share,
            fraction_evaluate=evaluated,
            on_fit_config_fn=lambda t: {"server-round": t, "lr": 1.0},
        )
        return ServerAppComponents(strategy=strategy, config=ServerConfig(rounds))

    made = ClientApp(client_fn=lambda context: Client(context).to_client())
    return made, ServerApp(server_fn=server_fn)


def started(strategy, app, partitions, rounds, *, start=None, silent=()):
    """Run a strategy as Flower does, with node k + 1 holding ``partitions[k]``."""

    def answer(messages):
        for message in messages:
            peer = partitions[message.metadata.dst_node_id - 1]
            context = build_client_context(peer, len(partitions), run_config={})
            message.content = copy_records(message.content)
            if peer not in silent:
                content = call_client_app(
                    app, message, context, rng=RngTree(0), round=0
                )
                yield Message(content, reply_to=message)

    grid = LocalGrid(len(partitions), answer)
    with grid.host_server():
        arrays = ArrayRecord(start or [np.zeros(1)])
        # Flower asks for a missing reply again and again, until the timeout.
        return strategy.start(grid, arrays, rounds, timeout=0.5 if silent else 3600)
