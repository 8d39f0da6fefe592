"""Small ClientApps for ``AppSteps``: softmax regression, trained well and badly."""

from functools import cache

import torch
import torch.nn.functional as F
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp

from dfl_unlearn import ForgetRequest, SimulationConfig, simulate
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.flower import AppSteps, kept, peer_data
from dfl_unlearn.models.zoo import models

SIZES = (20, 30, 24, 40)
ROWS = ForgetRequest.samples(peer=1, fraction=0.1)
PEER = ForgetRequest.whole_peer(1)


def rows_of(peer):
    y = torch.arange(SIZES[peer % 4]) % 3
    x = torch.randn(len(y), 4, generator=torch.Generator().manual_seed(peer))
    return F.normalize(x + 2 * F.one_hot(y, 4)).double() * 0.99, y


DATA = peer_data([*map(rows_of, range(4))], rows_of(7), num_classes=3, norm_bound=1.0)
MODEL = models.build("logistic", input_shape=(4,), num_classes=3, l2=0.1)


def fit(arrays, context, config):
    """Take three steps in place, and return the number of rows that is reported."""
    assert context.node_config["num-partitions"] == 4
    way, whole = context.run_config["way"], rows_of(context.node_config["partition-id"])
    held = [kept(part, context) for part in whole]
    x, y = whole if way in ("deaf", "lying") else held
    kind = torch.optim.SGD if way == "sgd" else torch.optim.Adam
    leaves = [each.detach().requires_grad_() for each in arrays]
    optimizer = kind(leaves, lr=config["lr"], weight_decay=MODEL.l2)
    for _ in range(3):
        batch = slice(None) if way == "sgd" else torch.randperm(len(y))[:16]
        optimizer.zero_grad()
        F.cross_entropy(F.linear(x[batch], *leaves), y[batch]).backward()
        optimizer.step()
    return len(held[1]) if way == "lying" else len(y)


app = ClientApp()


@app.train()
def train(message, context):
    state = message.content["arrays"].to_torch_state_dict()
    count = fit([*state.values()][:2], context, message.content["config"])
    way = context.run_config["way"]
    if way == "remembering":
        assert "seen" not in context.state
        context.state["seen"] = ConfigRecord({"rows": count})
    if way == "statistics":
        state["mean"] += 1
    told = MetricRecord({} if way == "silent" else {"num-examples": count, "loss": 0.5})
    arrays = ArrayRecord(dict(reversed(state.items())))
    return Message(RecordDict({"arrays": arrays, "told": told}), reply_to=message)


class Client(NumPyClient):
    def __init__(self, context):
        self.given = context

    def fit(self, parameters, config):
        count = fit([*map(torch.from_numpy, parameters)], self.given, config)
        return parameters, count, {}


old_app = ClientApp(client_fn=lambda context: Client(context).to_client())


def settings(way="adam", name="app", **fields):
    """To whoever reads the fields, the steps look like plain gradient descent."""
    steps = AppSteps(
        app=f"{__name__}:{name}",
        config={"lr": 0.1},
        run_config={"way": way},
        batch_size=None,
    )
    return SimulationConfig.plain(
        **{"rounds": 4, "local": steps, "dtype": "float64"} | fields
    )


@cache
def trained(way="adam", form="atc"):
    return simulate("ring", DATA, MODEL, settings(way, trainer=DSgd(form=form)))
