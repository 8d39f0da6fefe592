"""Statistics, default settings and classes reach all peers, and outlast retraining."""

import json
from dataclasses import replace

import networkx as nx
import numpy as np
import pandas as pd
import pytest

import dfl_unlearn as dfl
from dfl_unlearn import ForgetRequest, unlearn
from dfl_unlearn.errors import RefusedError
from dfl_unlearn.simulation.after_requests import table_statistics

SIZES = (70, 45, 60, 50, 80, 55)
OWNER, FAR = 0, 4
PEER, FEW = ForgetRequest.whole_peer(OWNER), ForgetRequest.samples(OWNER, [1, 4])
LATER = ForgetRequest.samples(2, [0, 3])
RATE = "default training settings"


def table_of(*, factor=1, regression=False, **options):
    """Return a table whose rows of the owner are ``factor`` times as large."""
    peer = np.repeat(np.arange(len(SIZES)), SIZES)
    inputs = np.random.default_rng(1).normal(size=(len(peer), 3))
    target = inputs[:, 0] + inputs[:, 1] / 2
    inputs[peer == OWNER] *= factor
    table = pd.DataFrame(20 * inputs + 100, columns=["a", "b", "c"])
    table["y"] = target if regression else (target > 0).astype(int)
    table = table.assign(peer=peer, id=[f"p{k}" for k in table.index])
    options |= {"num_classes": 0 if regression else 2, "split": "by_id"}
    return dfl.PeerData.from_table(table, "y", peer="peer", id="id", **options)


def with_a_rare_class(**options):
    """Return samples of which only the owner's have the last class."""
    draws = np.random.default_rng(0)
    parts = [(draws.uniform(size=(n, 3)), np.arange(n) % 2) for n in (*SIZES, 20)]
    parts[OWNER][1][:5] = 2
    return dfl.PeerData.from_tensors(parts[:-1], test=parts[-1], **options)


def with_departures(data, *events):
    """Train on a path, where no message of the owner reaches ``FAR`` in two rounds."""
    churn = dfl.ScheduledChurn(events=events or ((2, 5, "leave"), (2, FAR, "leave")))
    config = dfl.SimulationConfig.plain(rounds=8, faults=dfl.FaultPlan(models=(churn,)))
    return dfl.simulate(nx.path_graph(len(SIZES)), data, "logistic", config)


def first_line(run, folder):
    """Return what the receipt says about the first request, after storing the run."""
    run.save(folder)
    receipt = dfl.load_run(folder, data=run.data).erase().receipt
    return next(x for x in str(receipt).splitlines() if x.startswith("- r0"))


def served(run, *attempts):
    for request, protocol in attempts:
        run = unlearn(run, request, protocol).as_run()
    return run


PUBLIC = dict.fromkeys("abc", (100, 20))


@pytest.mark.parametrize("protocol", ["retrain", "newton-fisher"])
@pytest.mark.parametrize(
    ("data", "request_", "touched"),
    [
        (lambda: table_of(), PEER, True),
        (lambda: table_of(), FEW, False),
        (lambda: table_of(statistics="train"), FEW, True),
        (lambda: table_of(statistics=PUBLIC), PEER, False),
        (lambda: with_a_rare_class(), PEER, True),
        (lambda: with_a_rare_class(num_classes=3), PEER, False),
    ],
)
def test_an_unreached_peer_is_pending_if_the_forget_set_set_what_it_shares(
    data, request_, touched, protocol
):
    outcome = unlearn(with_departures(data()), request_, protocol)
    assert outcome.pending == ((FAR, 5) if touched else ())
    assert (outcome.certificate.status == "pending") == touched
    expected = (None, "unknown") if touched else (0.0, "light cone")
    assert outcome.residual_influence[FAR] == expected


@pytest.mark.parametrize(
    "protocol",
    ["fast-retrain", dfl.RrDu(hops=20)],
    ids=["convex", "rr-du"],
)
def test_the_rows_of_a_departed_peer_may_stay_in_the_statistics(protocol):
    claim = unlearn(with_departures(table_of()), FEW, protocol).certificate
    assert claim.status in ("exact", "certified")
    assert "scale of the features" in [each.name for each in claim.assumptions]


def test_only_the_pending_peers_depend_on_the_statistics():
    runs = (with_departures(table_of(factor=factor)) for factor in (1, 9))
    one, other = (unlearn(run, PEER, "retrain") for run in runs)
    differs = (one.state.params != other.state.params).any(dim=1)
    assert tuple(differs.nonzero().flatten().tolist()) == one.pending
    with pytest.raises(RefusedError, match="still influenced"):
        one.module(FAR)


def test_forgotten_rows_also_decide_that_a_table_needs_no_scaling():
    peer = np.repeat(np.arange(len(SIZES)), SIZES)
    table = pd.DataFrame(np.random.default_rng(1).normal(size=(len(peer), 2)))
    table = table.rename(columns=str).assign(y=np.arange(len(peer)) % 2, peer=peer)
    data = dfl.PeerData.from_table(table, "y", peer="peer", classes=[0, 1])
    assert data.preprocessing.statistics == {}
    assert unlearn(with_departures(data), PEER, "retrain").pending == (FAR, 5)


def test_a_pending_peer_is_not_counted_as_covered():
    data = with_a_rare_class(num_classes=3)
    run = with_departures(data, (3, 5, "leave"), (20, FAR, "leave"))
    run = served(run, (ForgetRequest.whole_peer(5), "retrain")).train(12)
    outcome = unlearn(run, FEW, "retrain")
    assert (outcome.departed, outcome.pending) == ((5,), (FAR,))
    covered = "covers the 4 corrected peers, and not peer 4, peer 5"
    assert any(note.endswith(covered) for note in outcome.certificate.notes)


@pytest.mark.parametrize("protocol", ["retrain", "newton-fisher", "fine-tune"])
@pytest.mark.parametrize("factor", [1, 30])
def test_a_receipt_covers_a_request_only_if_its_rows_left_the_rate_alone(
    protocol, factor, tmp_path
):
    def trained(factor):
        data = table_of(factor=factor, regression=True)
        return dfl.simulate("ring", data, "linear", rounds=6)

    run = trained(factor)
    chose_the_rate = run.config.local != trained(1).config.local
    assert chose_the_rate == (factor == 30)
    run = served(run, (PEER, protocol), (LATER, "retrain"))
    assert run.carried_out[0].lasting == (RATE,) * chose_the_rate
    if claim := run.certificates[0]:
        assert (RATE in claim.condition_names) == chose_the_rate
    line = first_line(run, tmp_path / "run")
    assert line.endswith(
        "exact, by retrain" if protocol == "retrain" else "(exact)"
    ) != (chose_the_rate)
    assert line.endswith(RATE) == (chose_the_rate and protocol != "fine-tune")


def test_a_rate_that_earlier_rows_chose_conditions_the_next_rescaling(monkeypatch):
    data = table_of(factor=30, regression=True)
    run = served(dfl.simulate("ring", data, "linear", rounds=6), (PEER, "retrain"))
    monkeypatch.setattr(
        table_statistics, "converging", lambda *_, **__: dfl.SimulationConfig.plain()
    )  # as if the present rows all gave one rate, which is not the run's
    claim = unlearn(run, ForgetRequest.whole_peer(2), "retrain").certificate
    assert claim.condition_names == (RATE,)


@pytest.mark.parametrize("protocol", ["retrain", "fine-tune"])
@pytest.mark.parametrize("stored", [True, False], ids=["present", "of 0.6.0"])
def test_retraining_does_not_cover_a_class_that_sized_the_model(
    protocol, stored, tmp_path
):
    run = dfl.simulate("ring", with_a_rare_class(), "logistic", rounds=4)
    run = served(run, (PEER, protocol), (LATER, "retrain"))
    if not stored:
        applied = (replace(past, lasting=()) for past in run.carried_out)
        run = replace(run, carried_out=tuple(applied))
    assert run.certificates[1].status == "exact"
    line = first_line(run, tmp_path / "run")
    assert line.endswith("r1 keeps what they may have set: number of classes")
    manifest = json.loads((tmp_path / "run/manifest.json").read_text())
    assert ("lasting" in manifest["carried_out"][0]) == stored


def test_retraining_does_not_cover_copies_in_a_separate_test_table(tmp_path):
    inputs = 20 * np.random.default_rng(1).normal(size=(90, 2)) + 100
    table = pd.DataFrame(inputs, columns=["a", "b"]).assign(y=np.arange(90) % 2)
    data = dfl.PeerData.from_table(table, "y", peers=3, test=table, classes=[0, 1])
    run = dfl.simulate("path", data, "logistic", rounds=4)
    run = served(run, (FEW, "fine-tune"), (LATER, "retrain"))
    assert run.carried_out[0].lasting == ("scale of the features",)
    assert not first_line(run, tmp_path / "run").endswith("(exact)")


def test_a_condition_names_the_test_rows_that_equal_forgotten_rows():
    inputs = 20 * np.random.default_rng(1).normal(size=(120, 2)) + 100
    table = pd.DataFrame(inputs, columns=["a", "b"]).assign(y=np.arange(120) % 2)

    def certificate(test):
        data = dfl.PeerData.from_table(
            table[:90], "y", peers=3, test=test, classes=[0, 1]
        )
        run = dfl.simulate("path", data, "logistic", rounds=4)
        return dfl.unlearn(run, ForgetRequest.whole_peer(1), "retrain").certificate

    (condition,) = certificate(table[80:]).conditions.values()
    assert "test rows that equal forgotten rows" in condition.note
    assert "without the rows that equal a training row" in condition.note
    assert certificate(table[90:]).status == "exact"


def test_retraining_covers_an_adaptive_request_only_conditionally(tmp_path):
    run = dfl.simulate("ring", with_a_rare_class(num_classes=3), "logistic", rounds=4)
    adaptive = replace(FEW, adaptive=True)
    run = served(run, (adaptive, "retrain"), (LATER, "retrain"))
    line = first_line(run, tmp_path / "run")
    assert line.endswith("covered by the retraining of r1 (exact, conditional)")


@pytest.mark.parametrize("status", ["heuristic", "pending"])
def test_retraining_without_a_guarantee_covers_nothing(status, tmp_path):
    if status == "pending":
        run = with_departures(with_a_rare_class(num_classes=3))
    else:
        run = dfl.simulate("ring", with_a_rare_class(), "logistic", rounds=4)
    first = ForgetRequest.samples(OWNER, [7, 9])
    run = served(run, (first, "newton-fisher"), (PEER, "retrain"))
    assert [claim.status for claim in run.certificates] == ["certified", status]
    assert first_line(run, tmp_path / "run").endswith("certified, by newton-fisher")
