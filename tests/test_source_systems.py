"""Each of the nine source systems goes through the same calls."""

from dataclasses import replace

import numpy as np
import pytest

from dfl_unlearn import (
    ForgetRequest,
    PeerData,
    benchmark,
    commit_outcome,
    compare,
    load_run,
    simulate,
    unlearn,
    write_report,
    zoo,
)
from dfl_unlearn.simulation.training.defaults import converging

pytestmark = pytest.mark.usefixtures("short_answers")


def classifier(name):
    data = PeerData.load("digits", peers=3, partition="dirichlet", alpha=1.0)
    sizes = {"hidden": (8,)} if name == "mlp" else {"l2": 0.1}
    model = zoo.build(name, input_shape=(64,), num_classes=10, **sizes)
    return data, model, ForgetRequest.samples(1, [0, 3, 5])


def graph(name):
    from dfl_unlearn.graph import Gcn, load_graph, partition_graph, peers_of

    parts = partition_graph(load_graph(name), 3)
    nodes = np.flatnonzero((parts.owner == 1) & parts.graph.train)[:2]
    return *peers_of(parts, Gcn(hidden=6)), ForgetRequest.graph(1, nodes=nodes)


def language(name):
    pytest.importorskip("transformers")
    pytest.importorskip("peft")
    from language import small_language

    return *getattr(small_language, name)(), ForgetRequest.samples(0, [0, 1])


SYSTEMS = {
    "newton-fisher": (classifier, "logistic"),
    "rr-du": (classifier, "logistic"),
    "r2d": (classifier, "mlp"),
    "dual-optim": (classifier, "mlp"),
    "manif-smc": (classifier, "mlp"),
    "idea": (graph, "karate"),
    "lune": (language, "text_peers"),
    "scope-aware": (language, "text_peers"),
    "siu": (language, "picture_peers"),
}


@pytest.mark.long
@pytest.mark.parametrize("name", SYSTEMS)
def test_a_system_is_compared_committed_reloaded_erased_and_reported(name, tmp_path):
    build, kind = SYSTEMS[name]
    data, model, request = build(kind)
    folder = tmp_path / "run"
    config = converging(data, model, rounds=2 if build is language else 8)
    config = replace(config, local=replace(config.local, steps=2))
    run = simulate("path", data, model, config, folder=folder)

    comparison = compare(run, request, [name, "retrain"])
    outcome = unlearn(run, request, name, folder=folder)
    assert (outcome.state.params != run.state.params).any(dim=1).all()
    assert outcome.state.params.equal(comparison[name].state.params)
    assert name in outcome.label
    assert f"\n  {name} " in str(comparison)
    assert (
        outcome.label in write_report(comparison, tmp_path / "report.html").read_text()
    )

    setting = {"request": request, "config": config, "seeds": [0], "progress": False}
    table = benchmark("path", data, model, protocols=[name], **setting)
    row = table.to_frame().set_index("method").loc[outcome.label]
    assert (row["runs"], row["reason"]) == (1, "")

    commit_outcome(outcome)
    reloaded = load_run(folder, data=data, model=model)
    assert reloaded.state.params.equal(outcome.state.params)
    assert reloaded.data.keep.sum() < data.keep.sum()

    reloaded.erase()
    erased = load_run(folder, data=data, model=model)
    assert "erasure" in [event.kind for event in erased.events]
    assert erased.state.params.equal(outcome.state.params)
    assert "</html>" in write_report(erased, tmp_path / "erased.html").read_text()
