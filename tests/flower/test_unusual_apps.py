"""Apps that share part of their model, report NaN, or were migrated by Flower."""

import sys

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.cli.config_migration import _comment_out_legacy_toml_config
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from torch.utils.data import DataLoader, TensorDataset

from dfl_unlearn import (
    AppSteps,
    AppView,
    Gossip,
    PeerData,
    SimulationConfig,
    errors,
    peer_data,
    run_app,
    simulate,
)
from dfl_unlearn.flower.app_loading import load_app
from tests.support.flower_apps import PATH_OF_FOUR, reply, server, started

WHOLE = [np.full(2, 7.0), np.zeros(1), np.full(3, 7.0)]  # only the second is shared
BY_NAME = dict(zip(("stem", "body", "head"), map(Array, WHOLE), strict=True))


def sharing(heard, *, named=False):
    app = ClientApp()

    @app.train()
    def train(message, context):
        sent = message.content["arrays"]
        heard.append(len(sent))
        (body,) = (x for x in sent.to_numpy_ndarrays() if x.shape == (1,))
        body = body + context.node_config["partition-id"]
        return reply(message, {"body": Array(body)} if named else [body])

    return app


@pytest.mark.parametrize("named", [False, True])
def test_clients_get_the_whole_model_once_and_then_what_they_share(named):
    heard, start = [], BY_NAME if named else WHOLE
    app = sharing(heard, named=named), server(start=start, fraction_evaluate=0)
    network = run_app(app, "path", peers=4)
    assert heard == [3] * 5 + [1] * 4  # the first message is sent twice
    assert network.rows.shape == (4, 1)
    assert network.rows[:, 0] == pytest.approx(PATH_OF_FOUR[1])
    assert network.again().rows.tobytes() == network.rows.tobytes()
    never = run_app(app, "path", peers=4, absent=[0])
    assert network.without(0)[0].rows.tobytes() == never.rows.tobytes()
    assert never.rows[:, 0] == pytest.approx(PATH_OF_FOUR[1])  # peer 0 adds nothing


def test_the_gossip_strategy_averages_what_clients_share():
    gossip = Gossip("path", peers=4, evaluate_every=0)
    started(gossip, sharing([]), range(4), 2, start=WHOLE)
    assert gossip.rows[:, 0] == pytest.approx(PATH_OF_FOUR[1])


def merging(drift):
    app = ServerApp()

    @app.main()
    def main(grid, context):
        arrays = list(WHOLE)
        for t in (1, 2):
            config = ConfigRecord({"server-round": t})
            content = RecordDict({"arrays": ArrayRecord(arrays), "config": config})
            asked = [Message(content, node, "train") for node in grid.get_node_ids()]
            got = [
                x.content["arrays"]["0"].numpy() for x in grid.send_and_receive(asked)
            ]
            arrays = [arrays[0], np.mean(got, axis=0), arrays[2] + drift]

    return app


def test_a_server_may_put_the_average_back_into_the_whole_model():
    heard = []
    network = run_app((sharing(heard), merging(0)), "path", peers=4)
    assert set(heard) == {3}
    assert network.rows[:, 0] == pytest.approx(PATH_OF_FOUR[1])
    with pytest.raises(errors.UnsupportedRequestError, match="change of the array '2'"):
        run_app((sharing([]), merging(1)), "path", peers=4)


def test_peers_that_share_different_parts_are_refused():
    app = ClientApp()

    @app.train()
    def train(message, context):
        name = "head" if context.node_config["partition-id"] else "body"
        return reply(message, {name: BY_NAME[name]})

    with pytest.raises(errors.InvalidArgumentError, match="always with the same part"):
        run_app((app, server(start=BY_NAME)), "path", peers=4)


bias_only = ClientApp()


@bias_only.train()
def train_bias(message, context):
    return reply(
        message, {"bias": Array(message.content["arrays"]["bias"].numpy() + 1)}
    )


def test_arrays_that_a_local_step_does_not_send_stay_as_they_are(caplog):
    rows = torch.zeros(10, 2), torch.arange(10) % 2
    config = SimulationConfig.plain(
        rounds=2, local=AppSteps(app=f"{__name__}:bias_only")
    )
    data = PeerData.from_tensors([rows] * 3, test=rows)
    run = simulate("ring", data, torch.nn.Linear(2, 2), config)
    moved = run.state.params[0] - run.model.start
    assert moved.tolist() == pytest.approx([0, 0, 0, 0, 2, 2], abs=1e-5)
    assert "does not send ['weight']" in caplog.text


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_a_metric_that_is_not_finite_is_named_with_its_peer(value, caplog, tmp_path):
    app = ClientApp()

    @app.train()
    def train(message, context):
        loss = value if context.node_config["partition-id"] == 2 else 0.25
        return reply(message, [np.zeros(1)], loss=loss)

    network = run_app((app, server(strategy=FedAvg, fraction_evaluate=0)), peers=4)
    assert caplog.text.count(f"peer 2 reports {value} for the metric 'loss'") == 1
    view = AppView.open(AppView.of(network, forget_peer=0).save(tmp_path / "out"))
    assert "'loss' was NaN or infinite at peer 2, first in round 1" in view.notes[0]
    assert "at peer 2 in the retraining" in view.notes[1]
    assert view.final_table()[1][1][1].startswith("inf") == (value == np.inf)


PROJECT = """
[tool.flwr.app.components]
clientapp = "migrated_app:client"
serverapp = "migrated_app:server"

[tool.flwr.federations]
default = "small"  # a comment

[tool.flwr.federations.large]
options.num-supernodes = 100

[tool.flwr.app.config]
seed = 1

# Another comment.
[tool.flwr.federations.small]
options.num-supernodes = 5
"""


@pytest.mark.parametrize("later", ["", "# A note that is not TOML."])
def test_an_app_keeps_its_peers_after_flower_has_migrated_it(
    later, tmp_path, monkeypatch
):
    file = tmp_path / "pyproject.toml"
    file.write_text(PROJECT)
    (tmp_path / "migrated_app.py").write_text(
        "from tests.support.flower_apps import new_app\nclient, server = new_app()"
    )
    monkeypatch.syspath_prepend(tmp_path)
    _comment_out_legacy_toml_config(tmp_path)
    assert "# options.num-supernodes = 5" in file.read_text()
    file.write_text(file.read_text() + later)
    try:
        assert load_app(tmp_path, {}, {}).schedule("ring", None).n == 5
    finally:
        del sys.modules["migrated_app"]


def test_a_loader_of_some_samples_is_refused_because_kept_indexes_all():
    rows = TensorDataset(torch.zeros(4, 2), torch.arange(4) % 2)
    with pytest.raises(errors.DataError, match=r"as kept indexes them, got a list"):
        peer_data([DataLoader(rows, sampler=[0, 1])], test=rows)
