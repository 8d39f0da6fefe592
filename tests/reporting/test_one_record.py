"""Every number that a generated study shows is that of its stored metric rows."""

import random
import re
from dataclasses import replace
from statistics import fmean

import networkx as nx
import numpy as np
import pandas as pd
import pytest
from reporting.test_printed_is_exported import (
    COLUMNS,
    assert_row,
    printed_rows,
    report_rows,
)

import dfl_unlearn as dfl

pytestmark = pytest.mark.long

# Unequal degrees, and names that are not the positions.
EDGES = [(0, 1), (1, 2), (2, 3), (3, 1)]
NAMES = (["dan", "ann", "cy", "bo"], [14, 11, 13, 12])
DEGREES = [1, 3, 2, 2]
DATA = {
    "use": "digits",
    "rows": 240,
    "test_rows": 90,
    "partition": {"use": "dirichlet"},
}
ATTACK = "mia-loss-auc"
METRICS = ["test-accuracy", "forget-accuracy", ATTACK]


def generated(seed, folder):
    """Run a study with two axes; consecutive seeds differ in each kind of choice."""
    draw = random.Random(seed)
    names, requester = NAMES[seed % 2], draw.choice([0, 2, 3])
    edges = "\n".join(f"{names[i]} {names[j]}" for i, j in EDGES)
    (folder / "graph.edgelist").write_text(edges)
    request = {"kind": "samples", "peer": names[requester], "fraction": 0.4}
    if seed % 3 == 1:
        request = {"kind": "peer", "peer": names[requester], "departure": "leave"}
    # The default walk leaves its hops unset, and dp-gossip refuses these runs.
    walks = [{"use": "rr-du"}, {"use": "rr-du", "hops": draw.choice([8, 12])}]
    base = {
        "topology": {"use": str(folder / "graph.edgelist")},
        "data": DATA,
        "training": {"converge": False},
        "forget": [request],
        "unlearning": [walks[0]],
        "evaluation": {"metrics": METRICS, "reference": seed % 2 == 1},
    }
    axes = {
        "training.rounds": sorted(draw.sample(range(2, 7), 2)),
        "unlearning.0": [*walks, {"use": "fine-tune"}, {"use": "dp-gossip"}],
    }
    sweep = dfl.Sweep(base=base, axes=axes, seeds=draw.sample(range(9), 2))
    dfl.run_sweep(sweep, folder / "study", jobs=1, progress=False)
    return dfl.BenchmarkResult.of(folder / "study"), names, requester


def stored(result, *, rounds, method, metric, world="after", peer=None):
    """Return the stored value of each seed, for the network or for a named peer."""
    cases = {t.case.name for b in result.blocks for t in b.trials if t.method == method}
    rows = result.view.frame
    rows = rows[(rows["training.rounds"] == rounds) & (rows["metric"] == metric)]
    rows = rows[rows["world"] == world]
    rows = rows[rows["peer"] == -1 if peer is None else rows["name"] == str(peer)]
    if world == "after":
        return rows[rows["case"].isin(cases)]["value"].tolist()
    return rows.drop_duplicates("seed")["value"].tolist()


def assert_mean(found, values):
    assert found == pytest.approx(fmean(values) if values else np.nan, nan_ok=True)


def check_frames(result, names, requester):
    for peers in (False, True):
        frame = result.to_frame(peers=peers)
        for row in frame[frame["runs"] > 0].to_dict("records"):
            for metric in METRICS:
                which = {key: row[key] for key in ("rounds", "method", "world")}
                values = stored(result, metric=metric, peer=row.get("peer"), **which)
                assert_mean(row[metric], values)
                if len(values) > 1:
                    spread = np.std(values, ddof=1)
                    assert row[f"{metric}-std"] == pytest.approx(spread, abs=1e-12)
    has_left = result.view.plan["base"]["forget"][0].get("departure") == "leave"
    assert set(frame["peer"]) == set(names) - {names[requester] if has_left else None}
    by_seed = result.to_frame(seeds=True).query("runs > 0")
    assert set(by_seed["requester"]) == {names[requester]}
    assert set(by_seed["requester-degree"]) == {DEGREES[requester]}


def check_summary(result):
    rows = result.view.frame.query("peer == -1")
    keys = ["training.rounds", "unlearning.0", "world", "metric"]
    expected = rows.groupby(keys)["value"].mean()
    found = result.view.summary().set_index(keys)["mean"].sort_index()
    pd.testing.assert_series_equal(found, expected, check_names=False)


def check_prints_and_exports(result, folder):
    frame = result.to_frame()
    assert set(frame.query("runs == 0")["method"]) == {"dp-gossip"}
    head, rows = printed_rows(result)
    exported = pd.read_csv(result.to_csv(folder / "table.csv"))
    reported = report_rows(result.write_report(folder / "report.html"))
    for cells, record in zip(
        rows, exported.fillna({"guarantee": ""}).to_dict("records"), strict=True
    ):
        if record["runs"]:
            assert_row(head, cells, record, COLUMNS)
            assert cells in reported
    # Each printed row of scores stands with the setting that it belongs to.
    printed = " ".join(str(result).replace("*", "").split())
    for block, (_, own) in zip(
        result.blocks, result._text_table().sections, strict=True
    ):
        (rounds,) = {trial.case.point["training.rounds"] for trial in block.trials}
        assert f"rounds={rounds} {own[0][0]} {own[0][1]}" in printed


def check_figures(result):
    frame = result.to_frame().query("world == 'after' and runs > 0")
    for metric in (ATTACK, "cost-messages", "forget-size"):
        drawn = result.plot(name="lines", axis="rounds", metric=metric).frame()
        drawn = drawn[drawn["series"] != "retrained"]
        shown = {(round(x, 9), t) for x, t in drawn[["mean", "training.rounds"]].values}
        assert shown == {(round(x, 9), t) for x, t in frame[[metric, "rounds"]].values}
    # A panel's title holds for each of its walks.
    drawn = result.plot(name="lines", axis="rounds", metric="cost-hops").frame()
    walks = drawn[drawn["series"] == "rr-du"]
    assert len(walks) == 4
    for title, hops in walks[["panel", "mean"]].values:
        (stated,) = re.findall(r"hops = (\w+)", title)
        assert hops > 12 if stated == "default" else hops == int(stated)


@pytest.mark.parametrize("seed", range(3))
def test_all_outputs_of_a_generated_study_have_its_stored_values(seed, tmp_path):
    result, names, requester = generated(seed, tmp_path)
    check_summary(result)
    check_figures(result)
    check_frames(result, names, requester)
    check_prints_and_exports(result, tmp_path)


@pytest.mark.parametrize("names", NAMES)
def test_all_frames_of_a_changing_network_agree(names):
    graph = nx.Graph([(names[i], names[j]) for i, j in EDGES])
    data = dfl.PeerData.load("digits", peers=4, partition="dirichlet")
    newcomer = "eve" if isinstance(names[0], str) else 7
    first = dfl.simulate(graph, data, "logistic", rounds=2)
    order = [first.topology.roster.key(k) for k in range(4)]
    others = [name for name in order if name != names[0]]
    samples = data.test.inputs[:20], data.test.labels[:20]
    run = first.join(samples, neighbors=[names[1]], name=str(newcomer)).train(2)
    request = replace(dfl.ForgetRequest.whole_peer(names[0]), departure="leave")
    result = dfl.compare(run, request, ["fine-tune", "retrain"])
    assert dict(result) == dict(result.items())
    assert (list(result), len(result)) == (["fine-tune", "retrain"], 2)
    assert "retrain" in result
    assert "rr-du" not in result

    table, by_peer = result.to_frame(), result.to_frame(peers=True)
    means = by_peer.groupby("method")["test-accuracy"].mean()
    np.testing.assert_allclose(means[table.index], table["test-accuracy"])
    outcome = result["retrain"]
    (own,) = outcome.to_frame().to_dict("records")
    assert own == pytest.approx(table.loc["retrain", list(own)].to_dict())
    assert (own["forget-size"], own["requester-degree"]) == (
        data.sizes[order.index(names[0])],
        1,
    )
    expected = by_peer.query("method == 'retrain'")[["peer", "test-accuracy"]]
    assert expected["peer"].tolist() == [*others, newcomer]
    scores = dfl.evaluate(outcome, "test-accuracy", "after")
    for frame in (outcome.to_frame(peers=True), scores.to_frame(peers=True)):
        assert frame["peer"].tolist() == expected["peer"].tolist()
        np.testing.assert_allclose(frame["test-accuracy"], expected["test-accuracy"])
    assert scores.to_frame()["test-accuracy"].item() == own["test-accuracy"]

    later = outcome.as_run().train(1)
    history = later.history.to_frame(peers=True)
    present = history.groupby("round")["peer"].agg(list).tolist()
    assert present == [order] * 2 + [[*order, newcomer]] * 2 + [[*others, newcomer]]
    curve = later.to_frame()
    means = history.groupby("round")["test-accuracy"].mean()
    np.testing.assert_allclose(curve["test-accuracy"], means)
    assert curve["cost-payload-bytes"].iloc[-1] == later.traffic().bytes[-1]
    trace = dfl.influence(run, names[1]).to_frame()
    # A trace counts a peer from the moment at which it joins.
    traced = trace.groupby("round")["peer"].agg(list).tolist()
    assert traced == [order, *[[*order, newcomer]] * 3]
    np.testing.assert_allclose(trace.groupby("round")["share"].sum(), 1)
