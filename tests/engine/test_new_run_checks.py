"""A new run is refused if training would ignore its buffers or its mixing weights."""

import networkx as nx
import pytest
import torch
from torch import nn

import dfl_unlearn as dfl
from dfl_unlearn.errors import InvalidArgumentError, UnsupportedModelError
from dfl_unlearn.experiment import read_experiment, run_experiment
from dfl_unlearn.simulation import simulator

DATA = dfl.PeerData.load("gaussian-classes", peers=4)
WIDTH, CLASSES = DATA.store.inputs.shape[1], DATA.num_classes
WEIGHTS = torch.tensor(
    [[0.9, 0.1, 0, 0], [0.1, 0.6, 0.3, 0], [0, 0.3, 0.5, 0.2], [0, 0, 0.2, 0.8]]
)
OWN = dfl.Topology.from_graph(WEIGHTS, "user")
PLAIN = dfl.Topology.from_graph(nx.path_graph(4))


class Centred(nn.Module):
    def __init__(self, update, dropout=0.0):
        super().__init__()
        self.update, self.drop = update, nn.Dropout(dropout)
        self.out = nn.Linear(WIDTH, CLASSES)
        self.register_buffer("mean", torch.zeros(WIDTH))

    def forward(self, x):
        if self.update == "always" or (self.update == "in place" and self.training):
            self.mean.lerp_(x.mean(0).to(self.mean), 1e-6)
        elif self.update == "assigned" and self.training:
            self.mean = self.mean.lerp(x.mean(0), 1e-6)
        elif self.update == "cache":
            self.mean = x.new_zeros(WIDTH)
        return self.out(self.drop(x - self.mean))


def train(module, **options):
    model = dfl.FlatModel.from_module(module, "cross-entropy", saw="no_data")
    return dfl.simulate(PLAIN, DATA, model, rounds=2, **options)


@pytest.mark.parametrize("dropout", [0.0, 0.1])
@pytest.mark.parametrize("update", ["always", "in place", "assigned"])
def test_a_module_that_updates_a_buffer_is_refused(update, dropout, tmp_path):
    with pytest.raises(UnsupportedModelError, match="updates of mean;"):
        train(Centred(update, dropout), folder=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_constant_buffers_and_batch_normalization_are_accepted():
    for update in ("never", "cache"):
        assert train(Centred(update)).state.round == 2
    layers = nn.BatchNorm1d(WIDTH, affine=False), nn.Linear(WIDTH, CLASSES)
    assert train(nn.Sequential(*layers)).module(0)[0].running_mean.any()


@pytest.mark.parametrize(
    ("update", "status"), [("always", "heuristic"), ("in place", "exact")]
)
def test_a_stored_run_with_such_a_module_goes_on(update, status, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(simulator, "check_new_run", lambda *inputs: None)
        model = train(Centred(update), folder=tmp_path).model
    run = dfl.load_run(tmp_path, model=model).train(1)
    outcome = dfl.unlearn(run, dfl.ForgetRequest.whole_peer(1), "retrain")
    assert outcome.certificate.status == status


def mixed(topology, **settings):
    return dfl.simulate(topology, DATA, "logistic", rounds=6, **settings).state.params


@pytest.mark.parametrize(
    "settings",
    [
        {"trainer": "async-gossip"},
        {"trainer": "ad-psgd"},
        {"trainer": "pairwise-gossip"},
        {"trainer": dfl.RandomWalk(hop="uniform")},
        {"trainer": dfl.RobustGossip(rule="median")},
        {"trainer": dfl.RobustGossip(rule="balance")},
        {"schedule": lambda t: [(0, 1), (1, 2), (2, 3)]},
    ],
)
def test_weights_that_would_be_ignored_are_refused(settings):
    for topology in (OWN, dfl.Topology.from_graph(PLAIN.graph, "lazy")):
        with pytest.raises(InvalidArgumentError, match="default mixing weights"):
            mixed(topology, **settings)
    assert mixed(PLAIN, **settings).isfinite().all()


@pytest.mark.parametrize(
    "trainer", ["d-sgd", dfl.RobustGossip(rule="clipped"), dfl.RandomWalk(walkers=4)]
)
def test_the_trainers_of_the_remedy_use_the_weights(trainer):
    assert not mixed(OWN, trainer=trainer).equal(mixed(PLAIN, trainer=trainer))


def test_a_schedule_keeps_the_weights_of_its_topologies():
    assert mixed(OWN, schedule=lambda t: OWN).allclose(mixed(OWN), atol=1e-5)
    with pytest.raises(InvalidArgumentError, match="default mixing weights"):
        mixed(PLAIN, schedule=lambda t: OWN, trainer="ad-psgd")


def test_an_experiment_is_checked_too(tmp_path):
    tables = {
        "topology": {"use": "ring", "n": 4, "mixing": "lazy"},
        "data": {"use": "gaussian-classes"},
        "training": {"rounds": 2, "trainer": {"use": "ad-psgd"}},
    }
    with pytest.raises(InvalidArgumentError, match="default mixing weights"):
        run_experiment(read_experiment(tables), tmp_path / "run")
