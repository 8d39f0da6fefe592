"""compare: one call, one table, and the words around it."""

import json
import math
import re
from dataclasses import replace

import networkx as nx
import pytest
import torch

from dfl_unlearn import (
    ForgetRequest,
    NewtonFisher,
    PeerData,
    Retrain,
    SimulationConfig,
    load_run,
    simulate,
    unlearn,
)
from dfl_unlearn.data.backdoor_trigger import Trigger
from dfl_unlearn.data.poisoning import backdoored
from dfl_unlearn.engine.rounds.evaluation_and_run_digest import peer_scores
from dfl_unlearn.errors import (
    DflUnlearnError,
    NumericalError,
    ResidualExceedsCapError,
    UnknownNameError,
)
from dfl_unlearn.experiment.compare_protocols import ProtocolComparison, compare
from dfl_unlearn.reporting.figure_data import influence_matrix
from dfl_unlearn.reporting.report import report_page
from dfl_unlearn.simulation import simulator
from dfl_unlearn.unlearning.cost import Cost
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes

PEER = ForgetRequest.whole_peer(1)
DIGITS = PeerData.load("digits", peers=4)
CORNER = Trigger(size=2, corner="top-left")
REFUSING = NewtonFisher(residual_cap=1e-12, newton_steps_max=1)


@pytest.fixture(autouse=True)
def pages_without_a_replay_per_peer(monkeypatch):
    """These tests read a page's comparison; its influence matrix takes the time."""
    monkeypatch.setattr(influence_matrix, "_MOST_REPLAYED", 0)


@pytest.fixture(scope="module")
def run():
    return simulate("ring", DIGITS, "logistic", rounds=60)


@pytest.fixture(scope="module")
def result(run):
    return compare(run, PEER, ["newton-fisher", "retrain", "fine-tune"])


def test_outcomes_are_those_of_single_calls(run, result):
    for name in ("newton-fisher", "retrain", "fine-tune"):
        alone = unlearn(run, PEER, name)
        assert torch.equal(result[name].state.params, alone.state.params)
        assert result[name].certificate == alone.certificate


def test_the_frame_has_scores_costs_and_claims(run, result):
    frame = result.to_frame()
    assert list(frame.index) == [
        "before",
        "retrained",
        "newton-fisher",
        "retrain",
        "fine-tune",
    ]
    assert list(frame["claim"]) == ["", "", "certified", "exact", "none"]
    newton = result["newton-fisher"]
    for name, network in (
        ("before", run),
        ("retrained", result["retrain"]),
        ("newton-fisher", newton),
    ):
        score = peer_scores(run.model, network.state.params, run.data).mean()
        assert frame.loc[name, "test-accuracy"] == pytest.approx(score)
    assert frame.loc["newton-fisher", "epsilon"] == newton.certificate.epsilon
    assert (
        frame.loc["newton-fisher", "cost-gradient-evaluations"]
        == newton.cost.gradient_evaluations
    )
    assert math.isnan(frame.loc["fine-tune", "epsilon"])


def with_changed(result, name, **changes):
    outcomes = (
        replace(o, **changes) if o.label == name else o for o in result.outcomes
    )
    return replace(result, outcomes=tuple(outcomes))


def cost_cells(result, tmp_path, name):
    """The cost cells of a row, in the terminal and in the report."""
    *_, line = (x for x in str(result).splitlines() if x.startswith(f"  {name} "))
    page = result.write_report(tmp_path / "report.html").read_text()
    row = re.search(rf"<td>{name}</td>(.*?)<span class=.badge", page)[1]
    cells = re.findall(r'<td class="n">(.*?)</td>', row)
    return " ".join(line.split()[-8:]), [re.sub("<.*?>", "", x) for x in cells[-4:]]


@pytest.mark.long
def test_terminal_frame_and_report_show_the_four_costs(result, tmp_path):
    cost = Cost(
        sample_gradients=1200,
        hvps=17,
        payload_bytes=5_670_000,
        computing_peers=3,
        simulated_seconds=8.9,
    )
    shown = with_changed(result, "fine-tune", cost=cost)
    assert re.search("gradients +bytes +peers +time +guarantee", str(shown))
    assert cost_cells(shown, tmp_path, "fine-tune") == (
        "1,234 5.67 MB 3 8.9 s no certificate",
        ["1,234", "5.67 MB", "3", "8.9 s"],
    )
    columns = [
        "cost-gradient-evaluations",
        "cost-payload-bytes",
        "cost-computing-peers",
        "cost-simulated-seconds",
    ]
    assert list(shown.to_frame().loc["fine-tune", columns]) == [1234, 5.67e6, 3, 8.9]


@pytest.mark.long
def test_an_outcome_stored_without_its_peers_shows_them_as_unknown(run, tmp_path):
    saved = run.save(tmp_path / "run")
    unlearn(saved, PEER, "fine-tune", folder=saved.folder)
    (place,) = saved.folder.glob("outcomes/*/outcome.json")
    stored = json.loads(place.read_text())
    assert stored["cost"].pop("computing_peers") == 3
    place.write_text(json.dumps(stored | {"format": 1}))
    old = ProtocolComparison(run=saved, outcomes=tuple(load_outcomes(saved)))
    line, cells = cost_cells(old, tmp_path, "fine-tune")
    assert line.split()[3] == cells[2] == "-"
    assert math.isnan(old.to_frame().loc["fine-tune", "cost-computing-peers"])


@pytest.mark.long
def test_a_preparation_is_shown_apart_from_the_cost_of_the_request(result, tmp_path):
    cost = Cost(sample_gradients=4321, payload_bytes=25_000_000, simulated_seconds=7.5)
    shown = with_changed(result, "fine-tune", preparation=cost)
    page = shown.write_report(tmp_path / "a.html").read_text()
    figure = shown.plot().caption
    for text in (str(shown), page, figure):
        assert "4,321 gradients, 25 MB, 7.5 s of simulated" in " ".join(text.split())
    assert "precomputation" not in str(result)
    frame, before = shown.to_frame(), result.to_frame()
    assert frame[before.columns].equals(before)
    assert list(frame.filter(like="preparation").loc["fine-tune"]) == [4321, 25e6, 7.5]
    assert frame.filter(like="preparation").loc["retrain"].isna().all()


@pytest.mark.matrix(cover=())
@pytest.mark.parametrize(
    ("protocol", "expected"),
    [
        ("retrain", ["before", "retrain"]),
        ("fine-tune", ["before", "retrained", "fine-tune"]),
        (Retrain(coupled=False, seed_offset=1), ["before", "retrained", "retrain"]),
    ],
)
def test_the_retrained_model_is_displayed_once(run, protocol, expected):
    found = compare(run, PEER, protocol)
    in_terminal = re.findall(r"^  \(?([a-z-]+)\)? +\d+\.\d ", str(found), re.M)
    table = report_page(found).partition("<tbody>")[2].partition("</tbody>")[0]
    in_report = re.findall(r"<tr><td>\(?([a-z-]+)", table)
    figure = found.plot()
    names = {"retrained", *expected}
    in_figure = [t.get_text() for t in figure.axes[0].texts if t.get_text() in names]
    assert in_terminal == in_report == in_figure == expected
    ticks = [line for line in figure.axes[0].lines if len(set(line.get_xdata())) == 1]
    assert len(ticks) == 2 * len(expected)  # the reference's value in both columns
    rows = ["before", "retrained", expected[-1]]
    assert list(found.to_frame().index) == list(figure.frame()["name"]) == rows


def test_columns_are_named_by_their_metric_and_rr_du_is_spelled_out(run):
    found = compare(run, PEER, "rr-du", reference=False)
    assert re.search(
        r"forget +test +retain\n +accuracy +accuracy +accuracy", str(found)
    )
    for text in (found.legend, report_page(found)):
        assert "randomized-restart decentralized unlearning (RR-DU)" in text
        assert all(f"{part} accuracy" in text for part in ("forget", "test", "retain"))


def test_the_network_is_retrained_once(run, monkeypatch):
    calls, train = [], simulator.train
    monkeypatch.setattr(
        simulator, "train", lambda *a, **k: calls.append(1) or train(*a, **k)
    )
    compare(run, PEER, ["fine-tune", "retrain"])
    assert len(calls) == 1


def test_settings_tell_one_protocol_apart(run):
    both = [NewtonFisher(epsilon=0.5), NewtonFisher(epsilon=2.0)]
    found = compare(
        run, PEER, both, reference=False, metrics=["test-accuracy-kept", "test-mse"]
    )
    assert found.notes[0].startswith("test-mse cannot be measured")
    frame = found.to_frame()
    assert frame.index.is_unique
    assert list(frame["epsilon"][1:]) == pytest.approx([0.5, 2])
    assert (frame["test-accuracy-kept"] > 0.8).all()


def test_a_refusal_is_told_and_the_others_go_on():
    run = simulate("ring", DIGITS, "logistic", rounds=5)
    found = compare(run, PEER, [REFUSING, "fine-tune"], reference=False)
    assert found.labels == ("fine-tune",)
    assert "newton-fisher rejected the request" in str(found)
    with pytest.raises(ResidualExceedsCapError):
        found["newton-fisher"]
    with pytest.raises(UnknownNameError, match="'fine-tune', got 'x'"):
        found["x"]
    with pytest.raises(ResidualExceedsCapError):
        compare(run, PEER, REFUSING, reference=False)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"protocols": []}, "protocols: must name at least one"),
        ({"protocols": ["retrain", "retrain"]}, "retrain 2 times"),
        ({"protocols": ["retrain", "newton"]}, "newton-fisher"),
        ({"metrics": ["test-acuracy"]}, "test-accuracy"),
        ({"request": [PEER, PEER]}, "request 2 of the stream: "),
        ({"request": 1}, r"whole_peer\(1\)"),
    ],
)
def test_mistakes_are_refused_before_any_work(run, monkeypatch, given, said):
    monkeypatch.delattr(
        "dfl_unlearn.experiment.compare_protocols.try_protocols_on_requests"
    )
    with pytest.raises(DflUnlearnError, match=said):
        compare(run, **{"request": PEER, **given})


def test_only_short_training_is_said_not_to_have_converged(result):
    assert "converged" not in str(result)
    for every, sign in (5, "after round 15 of 20"), (0, "newton-fisher does better"):
        config = SimulationConfig.plain(rounds=20, evaluate_every=every)
        short = simulate("complete", DIGITS, "logistic", config)
        note = compare(short, PEER, "newton-fisher").notes[0]
        assert note.startswith("Training had not converged")
        assert sign in note


def test_peers_that_disagree_have_not_converged():
    data = PeerData.load("digits", peers=12, partition="dirichlet", alpha=0.1)
    run = simulate("ring", data, "logistic", SimulationConfig.plain(evaluate_every=0))
    assert "not reached consensus" in compare(run, PEER, "fine-tune").notes[0]


def test_the_headline_of_a_class_is_about_its_test_rows(run):
    headline = compare(run, ForgetRequest.class_(3), "newton-fisher").headline
    assert headline.startswith("Forgetting class 3")
    assert headline.endswith("it is 0 % with newton-fisher, and 0 % with retraining.")


@pytest.mark.parametrize("which", [{"fraction": 0.5, "seed": 2}, {"rows": [0, 2]}])
def test_a_folder_plants_its_trigger_again_and_is_left_alone(tmp_path, which):
    data, request = backdoored(DIGITS, trigger=CORNER, target=0, peer=1, **which)
    simulate("ring", data, "logistic", rounds=10, folder=tmp_path / "run")
    again = load_run(tmp_path / "run")
    assert again.data.fingerprint() == data.fingerprint()
    files = set(tmp_path.rglob("*"))
    assert "attack-success" in compare(again, request, "retrain").to_frame()
    assert set(tmp_path.rglob("*")) == files


def test_the_headline_is_about_a_trigger_only_where_its_rows_go():
    data, _ = backdoored(DIGITS, trigger=CORNER, target=0, peer=1, fraction=0.5)
    run = simulate("ring", data, "logistic", rounds=20)
    assert "backdoor" in compare(run, PEER, "retrain").headline
    assert (
        "backdoor" not in compare(run, ForgetRequest.whole_peer(2), "retrain").headline
    )


def test_a_solver_that_fails_costs_no_other_outcome(run, monkeypatch):
    def fail(*_):
        raise NumericalError("diverged")

    monkeypatch.setattr(NewtonFisher, "unlearn", fail)
    found = compare(run, PEER, ["newton-fisher", "fine-tune"], reference=False)
    assert found.labels == ("fine-tune",)
    assert "diverged" in found.notes[0]


def test_a_lost_class_does_not_hide_short_training():
    config = SimulationConfig.plain(rounds=150, evaluate_every=0)
    short = simulate("complete", DIGITS, "logistic", config)
    found = compare(short, ForgetRequest.class_(0), "newton-fisher")
    before, retrained, newton = found.to_frame()["test-accuracy"]
    assert before > newton > retrained
    assert "had not converged" in found.notes[0]


def test_a_condition_is_named_and_retraining_tells_its_rounds(slow_phases, capsys):
    own = simulate("ring", DIGITS, torch.nn.Linear(64, 10), rounds=3)
    notes = compare(own, PEER, "retrain").notes
    conditions = [note for note in notes if note.startswith("retrain: Conditional")]
    assert any("no_data" in note for note in conditions), notes
    assert "retraining: 1 of 3 rounds" in capsys.readouterr().err


@pytest.mark.long
def test_a_comparison_gives_its_figure_and_page(result, tmp_path):
    figure = result.plot(tmp_path / "a.pdf", size="column")
    assert list(figure.frame()["name"]) == list(result.to_frame().index)
    assert (tmp_path / "a.pdf").read_bytes().startswith(b"%PDF")
    assert "all data of peer 1" in result.write_report(tmp_path / "a.html").read_text()


@pytest.mark.long
def test_a_figure_does_not_hide_that_few_gradients_took_long():
    run = simulate("ring", DIGITS, "logistic", rounds=20)
    result = compare(run, PEER, ["newton-fisher", "fine-tune", "retrain"])

    def texts(**options):
        return " ".join(t.get_text() for t in result.plot(**options).axes[0].texts)

    seconds = result.to_frame()["cost-simulated-seconds"]
    assert seconds["newton-fisher"] > seconds["retrain"] > seconds["fine-tune"]
    assert "in simulated time: newton-fisher." in result.plot(size="column").caption
    assert f"{seconds['newton-fisher']:.1f} s" in texts(metrics=[seconds.name])
    with pytest.raises(DflUnlearnError, match=r"metrics: .*euros"):
        result.plot(metrics=["euros"])


def test_a_regression_has_errors_and_names_stay_text():
    x = torch.randn(120, 3, generator=torch.Generator().manual_seed(0))
    *parts, test = [(part, part.sum(1)) for part in x.split(40)]
    data = PeerData.from_tensors(parts, test=test)
    run = simulate(nx.Graph([("<b>", "c")]), data, "linear", rounds=20)
    found = compare(run, ForgetRequest.whole_peer("<b>"), "retrain")
    assert found.to_frame().loc["retrain", "test-mse"] < 0.01
    assert "%" not in str(found)
    assert "<b>" in str(found)
    assert "<b>" not in found._repr_html_()
