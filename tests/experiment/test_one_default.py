"""Every entrance completes partly stated settings to the same training."""

import json
import pickle
from dataclasses import replace

import networkx as nx
import pytest
from typer.testing import CliRunner

import dfl_unlearn as dfl
from dfl_unlearn.cli import app
from dfl_unlearn.errors import DataError
from dfl_unlearn.experiment import (
    Experiment,
    load_experiment,
    read_experiment,
    to_config,
)
from dfl_unlearn.experiment.build_components import build_parts

FILE = """seed = 3
topology = {{ use = "path", n = 3 }}
data = {{ use = "digits", rows = 150, test_rows = 30, partition = "dirichlet" }}
model.use = "{}"
report = {{ figures = [], html = false }}
[training]
"""
LOSS = '[{use = "message-loss", p = 0.2}]'
# The model, the keywords, and the same as keys of a file.
PARTLY_STATED = {
    "nothing": ("mlp", {}, []),
    "rounds": ("logistic", {"rounds": 100}, ["rounds=100"]),
    "seed": ("mlp", {"seed": 5, "rounds": 4}, ["seed=5", "rounds=4"]),
    "dtype": ("logistic", {"dtype": "float64"}, ['dtype="float64"']),
    "weighting": ("mlp", {"peer_weighting": "size"}, ['peer_weighting="size"']),
    "closed form": ("ridge-head", {}, []),
    "tracking": (
        "mlp",
        {"trainer": dfl.GradientTracking(), "rounds": 9},
        ['trainer.use="gradient-tracking"', "rounds=9"],
    ),
    "private": (
        "logistic",
        {"trainer": dfl.DpGossip(noise_multiplier=2.0)},
        ['trainer.use="dp-gossip"', "trainer.noise_multiplier=2.0"],
    ),
    "faults": (
        "mlp",
        {"faults": dfl.MessageLoss(p=0.2), "rounds": 12},
        [f"faults.models={LOSS}", "rounds=12"],
    ),
    "evaluation": ("mlp", {"evaluate_every": 10}, ["evaluate_every=10"]),
}
DATA = dfl.PeerData.load(
    "digits", 3, "dirichlet", 3, dataset_options={"rows": 150, "test_rows": 30}
)


def written(folder, model, keys):
    file = folder / "study.toml"
    file.write_text(FILE.format(model) + "\n".join(keys))
    return file


def command(file, *keys):
    words = ["run", str(file), *keys, "--runs", str(file.with_name(f"runs{len(keys)}"))]
    result = CliRunner().invoke(app, [*words, "--json"])
    assert result.exit_code == 0, result.output
    return dfl.load_run(json.loads(result.stdout)["folder"])


@pytest.mark.long
@pytest.mark.matrix(every=3)
@pytest.mark.parametrize("name", PARTLY_STATED)
def test_keywords_config_file_and_command_give_one_digest(name, tmp_path):
    model, settings, keys = PARTLY_STATED[name]
    settings = {"seed": 3} | settings
    run = dfl.simulate("path", DATA, model, **settings)
    configured = dfl.simulate("path", DATA, model, dfl.SimulationConfig(**settings))
    experiment = load_experiment(written(tmp_path, model, keys))
    from_file = dfl.simulate(*build_parts(experiment), experiment.training)
    commanded = command(written(tmp_path, model, []), *(f"training.{x}" for x in keys))
    assert {x.digest for x in (configured, from_file, commanded)} == {run.digest}


@pytest.mark.parametrize("name", PARTLY_STATED)
def test_a_file_an_import_and_a_study_have_the_settings_of_converging(name, tmp_path):
    model, settings, keys = PARTLY_STATED[name]
    settings = {"seed": 3} | settings
    right, config = (
        dfl.converging(DATA, model, **settings),
        dfl.SimulationConfig(**settings),
    )
    experiment = load_experiment(written(tmp_path, model, keys))
    assert experiment.training == right
    assert not experiment.training.unstated_fields
    flat = build_parts(experiment)[2]
    states = flat.initial(dfl.RngTree(0)).expand(3, -1)
    assert (
        dfl.TrainedRun.from_states("path", DATA, flat, states, config).config == right
    )
    base = {"topology": {"use": "path", "n": 3}, "model": model, "training": config}
    (case,) = dfl.Sweep(base=base, axes={}, seeds=[settings["seed"]]).cases()
    assert case.experiment.training == right


@pytest.mark.parametrize(
    "steps", [{"optimizer": "adam"}, {"batch_size": 8}, {"learning_rate": 0.02}]
)
def test_a_key_of_the_local_steps_is_the_keyword(steps):
    read = read_experiment({"model": {"use": "mlp"}, "training": {"local": steps}})
    assert read.training == dfl.converging(DATA, "mlp", **steps)


def test_a_stated_value_stays_even_if_it_equals_the_placeholder():
    config = pickle.loads(pickle.dumps(dfl.SimulationConfig(threads=1)))
    assert len(replace(config, seed=1).unstated_fields) == 6
    stated = replace(config, rounds=100, local=dfl.LocalSteps(), evaluate_every=10)
    assert dfl.simulate("path", DATA, "mlp", stated).digest == (
        dfl.simulate("path", DATA, "mlp", dfl.SimulationConfig.plain()).digest
    )
    for training in (stated, {"rounds": 100, "local": dfl.LocalSteps()}):
        (case,) = dfl.Sweep(base={"training": training}, axes={}).cases()
        found = case.experiment.training
        assert (found.rounds, found.local) == (100, dfl.LocalSteps())


def test_converge_false_and_a_stored_file_take_nothing_from_converging():
    plain = dfl.SimulationConfig.plain(rounds=7)
    assert (
        read_experiment({"training": {"converge": False, "rounds": 7}}).training
        == plain
    )
    assert (
        read_experiment({"format": 1, "training": {"rounds": 7}}).training.local
        == plain.local
    )
    unstated = to_config(Experiment(training=dfl.SimulationConfig(rounds=7)))
    assert read_experiment(unstated).training == dfl.converging(
        DATA, "logistic", rounds=7
    )


def test_a_function_of_the_round_covers_the_default_rounds():
    config = dfl.SimulationConfig(schedule=lambda t: nx.path_graph(3))
    assert dfl.simulate("path", DATA, "mlp", config).state.round == 300


def test_a_run_resumes_with_the_config_that_began_it(tmp_path):
    config = dfl.SimulationConfig(rounds=3)
    run = dfl.simulate("path", DATA, "mlp", config, folder=tmp_path)
    assert dfl.resume(tmp_path, config=config).digest == run.digest


def test_a_config_does_not_pass_inputs_that_are_too_large():
    part = 255 * DATA.store.inputs, DATA.store.labels
    data = dfl.PeerData.from_tensors([part, part], test=part)
    with pytest.raises(DataError, match="unit size"):
        dfl.simulate("path", data, "mlp", dfl.SimulationConfig(rounds=2))
