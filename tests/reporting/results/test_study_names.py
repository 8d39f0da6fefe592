"""One description of what varies, in titles, columns, figures and filters."""

import json
import shutil
from dataclasses import dataclass

import networkx as nx
import pytest
from results.made_sweep import make_sweep

import dfl_unlearn as dfl
from dfl_unlearn import ForgetRequest, SimulationConfig, benchmark
from dfl_unlearn.errors import StoreCorruptError
from dfl_unlearn.reporting.figure_data.sweep_data import SweepLines
from dfl_unlearn.reporting.results.benchmark_table import selected_blocks
from dfl_unlearn.reporting.results.study_names import StudyNames

PLAIN = {"converge": False}  # otherwise the settings depend on the data
STUDY = {"data": "gaussian-classes", "peers": 4}
LOSS, CHURN = {"use": "message-loss"}, {"use": "markov-churn", "p_leave": 0.1}


@dataclass(frozen=True)
class Ripple:
    hops: int = 2

    def unlearn(self, run, request, rng):
        peers = dfl.ProtocolContext(self, run, request)
        peers.gossip(self.hops)
        return peers.outcome()


def planned(root, axis, values):
    """The view of a sweep that has not begun."""
    make_sweep(root, {axis: values}, None, seeds=(0,), skip=range(len(values)))
    return dfl.SweepView.open(root)


@pytest.mark.parametrize(
    ("axis", "values", "titles"),
    [
        (
            "training",
            [PLAIN | {"local": {"learning_rate": 0.5, "warmup": 0}}, PLAIN],
            ["learning rate=0.5", "learning rate=0.1"],
        ),
        (
            "training",
            [
                PLAIN | {"trainer": {"use": "dp-gossip", "epsilon": e, "rate": 0.2}}
                for e in (1, 8)
            ]
            + [PLAIN | {"rounds": 100}],
            [f"trainer=dp-gossip, epsilon={e}" for e in (1, 8)] + ["trainer=d-sgd"],
        ),
        (
            "training",
            [PLAIN | {"local": {"batch_size": None}}, PLAIN],
            ["batch size=None", "batch size=32"],
        ),
        (
            "training",
            [{"rounds": 5}, {"converge": True}],
            ["rounds=5", "converge=true"],
        ),
        (
            "training.faults",
            [
                {"models": [LOSS | {"p": 0.1}]},
                {"models": [CHURN, LOSS | {"p": 0.4}]},
                {},
            ],
            [
                "fault=message-loss, loss rate=0.1",
                "fault=markov-churn + message-loss, loss rate=0.4",
                "fault=none",
            ],
        ),
        (
            "model",
            [{"use": "logistic", "l2": 0.5}, {"use": "logistic"}, {"use": "mlp"}],
            ["logistic l2=0.5", "logistic l2=0.01", "mlp"],
        ),
        (
            "data",
            [{"use": "digits"}, {"use": "digits", "backdoor": {"peer": 2}}],
            ["digits", "digits peer=2"],
        ),
    ],
)
def test_titles_of_unfinished_cases_have_the_resolved_settings_that_differ(
    axis, values, titles, tmp_path
):
    view = planned(tmp_path, axis, values)
    assert [StudyNames(view).title(case, "") for case in view.cases] == titles


def test_long_values_are_short_and_distinct(tmp_path):
    lists = [[[k, 0.5] for k in range(500)] for _ in range(2)]
    lists[1][250][1] = 0.25
    view = planned(tmp_path, "training", [{"local": {"lr_steps": x}} for x in lists])
    names = StudyNames(view)
    for texts in (
        [names.title(case, "") for case in view.cases],
        [place[0] for place in SweepLines(view).points_by_case.values()],
        list(view.dimensions[0].values.values()),
    ):
        assert len(set(texts)) == 2
        assert all(len(text) < 70 and "(2)" not in text for text in texts)


def test_damaged_names_are_reported_with_their_file(tmp_path):
    plan = dict(planned(tmp_path, "model.l2", [0.1, 0.2]).plan)
    (tmp_path / "sweep.json").write_text(
        json.dumps(plan | {"names": {"model.l2": [3]}})
    )
    with pytest.raises(StoreCorruptError, match=r"sweep\.json"):
        StudyNames(dfl.SweepView.open(tmp_path))


@pytest.mark.long
def test_an_omitted_default_is_no_other_value(tmp_path):
    steps = [dfl.LocalSteps(learning_rate=rate) for rate in (0.01, 0.1, 1)]
    configs = [SimulationConfig.plain(rounds=1, local=one) for one in steps]
    result = benchmark(config=configs, **STUDY, folder=tmp_path / "study")
    titles = [f"learning rate={rate}" for rate in (0.01, 0.1, 1)]
    assert result.to_frame()["setting"].tolist() == titles
    assert [place[0] for place in SweepLines(result.view).places] == titles
    shutil.rmtree(result.view.cases[1].folder)
    unfinished = dfl.BenchmarkResult.of(tmp_path / "study")
    assert [block.title for block in unfinished.blocks] == titles
    for view in (result.view, unfinished.view):
        names = [dimension.name for dimension in view.dimensions]
        assert names == ["learning-rate", "peers", "spectral-gap"]


@pytest.mark.long
def test_a_fault_is_found_by_its_kind_wherever_it_stands():
    churn = dfl.MarkovChurn(p_leave=0.1, p_return=0.5)
    plans = [(dfl.MessageLoss(p=0.1),), (churn, dfl.MessageLoss(p=0.4))]
    configs = [{"rounds": 2, "faults": dfl.FaultPlan(models=plan)} for plan in plans]
    result = benchmark(config=configs, **STUDY)
    assert result.to_frame()["loss-rate"].tolist() == [0.1, 0.4]
    for key in ("loss-rate", "p"):
        (block,) = selected_blocks(result, {key: 0.4})
        assert block.title.endswith("loss rate=0.4")
        (line,) = SweepLines(result.view, {key: 0.4}).utility
        assert line.setting["training"] == block.title


@pytest.mark.long
@pytest.mark.usefixtures("temporary_names")
def test_the_default_of_a_swept_option_is_shown():
    protocols = [Ripple(1), Ripple(), "retrain"]
    request = ForgetRequest.whole_peer(3)
    result = benchmark(request=request, protocols=protocols, rounds=1, **STUDY)
    methods = ["ripple hops=1", "ripple hops=2", "retrain"]
    assert result.to_frame()["method"].tolist() == ["before", *methods]
    assert [place[0] for place in SweepLines(result.view).places] == methods


@pytest.mark.long
def test_dictionaries_name_the_values_of_every_axis(tmp_path):
    nx.write_gml(nx.path_graph(4), tmp_path / "a.gml")
    request = ForgetRequest.whole_peer
    result = benchmark(
        {"west": tmp_path / "a.gml", "east": "ring"},
        request={"first": request(0), "last": request(3)},
        protocols={"brief": dfl.FineTune(rounds=1)},
        config={"short": {"rounds": 1}, "long": SimulationConfig.plain(rounds=2)},
        **STUDY,
    )
    table = dfl.BenchmarkResult.of(result.view.root)
    assert table.blocks[-1].title == "east, long: forgetting peer 3 (last)"
    rows = table.to_frame().query("method == 'brief'")
    assert rows["topology"].tolist() == ["west"] * 4 + ["east"] * 4
    figure = table.plot(name="lines", axis="rounds", where={"peer": 3})
    assert set(figure.frame()["panel"]) == {"topology = west", "topology = east"}
    for topology in ("east", "ring", "ring n=4"):
        where = {"topology": topology, "training": "long"}
        assert len(selected_blocks(table, where)) == 2
        places = {line.group[0][:2] for line in SweepLines(table.view, where).lines}
        assert places == {("east", "long")}


@pytest.mark.long
def test_all_tables_give_variants_the_same_names(tmp_path):
    protocols = ["fine-tune", dfl.FineTune(rounds=2)]
    request = ForgetRequest.whole_peer(3)
    run = dfl.simulate(
        "ring", dfl.PeerData.load(STUDY["data"], 4), "logistic", rounds=2
    )
    study = {"request": request, "protocols": protocols, "rounds": 2, **STUDY}
    base = {
        "data": {"use": STUDY["data"]},
        "training": PLAIN | {"rounds": 2},
        "forget": [{"kind": "peer", "peer": 3}],
        "unlearning": [{"use": "fine-tune"}, {"use": "fine-tune", "rounds": 2}],
        "evaluation": {"metrics": ["test-accuracy"]},
    }
    dfl.run_sweep(dfl.Sweep(base=base, axes={}), tmp_path, jobs=1)
    for result in (
        dfl.compare(run, request, protocols),
        benchmark(**study),
        dfl.BenchmarkResult.of(tmp_path),
        dfl.tune(**study, trials=1),
    ):
        names = result.to_frame()["method"].tolist()[-2:]
        assert names == ["fine-tune rounds=default", "fine-tune rounds=2"]
