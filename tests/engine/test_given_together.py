"""Network, data and model that were made apart are fitted to each other."""

from dataclasses import replace

import networkx as nx
import pytest
import torch
from torch import nn
from torch.nn import functional as F

from dfl_unlearn import (
    FlatModel,
    ForgetRequest,
    LocalSteps,
    PeerData,
    SimulationConfig,
    load_run,
    simulate,
    unlearn,
)
from dfl_unlearn.errors import DataError, InvalidArgumentError
from dfl_unlearn.experiment import read_experiment, run_experiment
from dfl_unlearn.models.multi_input import SeveralInputs

X = torch.randn(24, 3, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
SIZES = {"ann": 3, "bob": 5, "cy": 9}
NAMED = PeerData.from_tensors({k: (X[:n], Y[:n]) for k, n in SIZES.items()}, (X, Y))
SHORT = SimulationConfig.plain(rounds=3)


def data_of(labels, inputs=X):
    pairs = [(inputs[k::2], labels[k::2]) for k in range(2)]
    return PeerData.from_tensors(pairs, tests=pairs)


# --- names ---------------------------------------------------------------------------


@pytest.mark.parametrize("network", [nx.path_graph(["bob", "cy", "ann"]), "ring"])
def test_a_peer_forgets_the_rows_of_its_name(network, tmp_path):
    run = simulate(network, NAMED, "logistic", SHORT, folder=tmp_path)
    for one in (run, load_run(tmp_path, data=NAMED)):
        assert dict(zip(one.topology.labels, one.data.sizes, strict=True)) == SIZES
    request = unlearn(run, ForgetRequest.whole_peer("bob"), "retrain").request
    assert request.mask(run.data).sum() == SIZES["bob"]


def test_a_table_and_a_graph_file_are_paired_by_name(tmp_path):
    rows = [f"{k},{i}.5,{i % 2}\n" for k, n in SIZES.items() for i in range(5 * n)]
    (tmp_path / "rows.csv").write_text("".join(["who,x,y\n", *rows]))
    nx.write_gml(nx.path_graph(["bob", "cy", "ann"]), tmp_path / "net.gml")
    table = {"file": str(tmp_path / "rows.csv"), "label": "y", "peer": "who"}
    experiment = read_experiment(
        {
            "topology": {"use": str(tmp_path / "net.gml")},
            "data": {"use": "table", **table},
            "training": {"converge": False, "rounds": 2},
            "forget": [{"kind": "samples", "peer": "bob", "fraction": 0.5}],
            "unlearning": [{"use": "retrain"}],
            "report": {"figures": [], "html": False},
        }
    )
    run, (outcome,), _ = run_experiment(experiment, tmp_path / "runs")
    assert load_run(run.folder).data.sizes.tolist() == [20, 36, 12]
    assert outcome.request.mask(run.data).sum() == 10


@pytest.mark.parametrize("names", [["bob", "cy", "anne"], ["Bob", "Cy", "Ann"]])
def test_names_that_nearly_fit_are_refused(names):
    with pytest.raises(DataError, match=f"'ann'.* the topology has .*'{names[2]}'"):
        simulate(nx.path_graph(names), NAMED, "logistic", SHORT)


def test_peers_with_other_names_are_paired_by_position_only_on_request():
    graph = nx.path_graph(["n0", "n1", "n2"])
    with pytest.raises(DataError, match="peer_names=None"):
        simulate(graph, NAMED, "logistic", SHORT)
    run = simulate(graph, replace(NAMED, peer_names=None), "logistic", SHORT)
    assert run.topology.labels == ("n0", "n1", "n2")
    assert run.data.sizes.tolist() == NAMED.sizes.tolist()


# --- labels --------------------------------------------------------------------------


def own(loss):
    return FlatModel.from_module(nn.Linear(3, 1), loss, start="fresh")


@pytest.mark.parametrize(
    ("model", "labels"),
    [
        (own(nn.BCEWithLogitsLoss()), Y),
        (own(lambda z, y: F.softplus(z[:, 0]) - y * z[:, 0]), Y),
        (own(lambda z, y: (1 - y * z[:, 0]).relu()), 2 * Y - 1),
        (nn.Sequential(nn.Linear(3, 1), nn.Sigmoid()), Y),
        (nn.Linear(3, 3), X.argmax(1) + 1),
        ("logistic", Y),
    ],
)
def test_floats_are_classes_to_a_classifier(model, labels, tmp_path):
    floats = data_of(labels.float())
    run = simulate("path", floats, model, SHORT, folder=tmp_path)
    assert run.digest == simulate("path", data_of(labels), model, SHORT).digest
    assert load_run(tmp_path, data=floats, model=model).score == "accuracy"


@pytest.mark.parametrize("model", [nn.Linear(3, 1), own(nn.L1Loss()), "linear"])
def test_whole_floats_stay_targets_of_a_regression(model):
    assert simulate("path", data_of(X.argmax(1).float()), model, SHORT).score == "mse"


@pytest.mark.parametrize("of", [F.softplus, torch.exp, lambda m: (1 + m).relu()])
def test_a_loss_of_margins_gets_the_labels_minus_1_and_1(of):
    signs = own(lambda z, y: of(-y * z[:, 0]))
    classes = own(lambda z, y: of(-(2 * y - 1) * z[:, 0]))
    run = simulate("path", data_of(2 * Y - 1), signs, SHORT)
    assert run.digest == simulate("path", data_of(Y), classes, SHORT).digest


def test_a_run_says_which_labels_its_classes_are():
    run = simulate("path", data_of(Y + 1), "logistic", SHORT)
    assert "classes 0 to 1 are the labels (1, 2)" in str(run)


# --- inputs --------------------------------------------------------------------------


def of_tokens():
    return nn.Sequential(nn.Embedding(400, 2), nn.Flatten(), nn.Linear(6, 2))


@pytest.mark.parametrize("local", [LocalSteps(), LocalSteps(clip_norm=1.0)])
def test_an_embedding_gets_whole_numbers(local):
    tokens, module = 399 * (X > 0).long(), of_tokens()
    config = SimulationConfig.plain(rounds=2, local=local)
    run = simulate("path", data_of(Y, tokens), module, config)
    params = run.state.params[0]
    module.load_state_dict(run.model.state_dict(params))
    torch.testing.assert_close(
        run.model.predict(params, tokens.float()), module(tokens)
    )


def test_fractions_are_no_tokens():
    with pytest.raises(InvalidArgumentError, match="integers for an embedding"):
        simulate("path", data_of(Y, X.abs()), of_tokens(), SHORT)


def test_a_module_of_two_inputs_is_told_how_to_get_them():
    module = nn.Bilinear(1, 2, 2)
    with pytest.raises(InvalidArgumentError, match="use SeveralInputs"):
        simulate("path", data_of(Y), module, SHORT)
    simulate("path", data_of(Y), SeveralInputs(module, (1,), (2,)), SHORT)
