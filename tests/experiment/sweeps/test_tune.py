"""``tune``: equal trials, a choice that no test sample affects, and its record."""

import json
import pickle
from dataclasses import dataclass, replace

import numpy as np
import pytest
import torch

from dfl_unlearn import (
    FineTune,
    ForgetRequest,
    NewtonFisher,
    PeerData,
    ProtocolContext,
    RandomMatching,
    RrDu,
    SearchScale,
    SimulationConfig,
    Trigger,
    backdoored,
    benchmark,
    commit_outcome,
    compare,
    load_run,
    plot,
    simulate,
    tune,
    unlearn,
)
from dfl_unlearn._core.tuning_record import TuningRecord, tuning_of, with_tuning
from dfl_unlearn.accounting.guarantee_statement import GuaranteeStatement
from dfl_unlearn.cli import main
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.validation_split import with_validation_as_test
from dfl_unlearn.errors import (
    ConfigError,
    DataError,
    InvalidArgumentError,
    MissingInputError,
    ProtocolCrashError,
)
from dfl_unlearn.experiment.sweeps.objects_to_config import REGISTRIES
from dfl_unlearn.experiment.sweeps.search_design import (
    candidates,
    edge_of,
    search_space_of,
)
from dfl_unlearn.experiment.sweeps.tune_trials import ProtocolSearch, TuningTrial
from dfl_unlearn.unlearning.contracts import unlearners
from dfl_unlearn.unlearning.protocol_json import form_of, protocol_of
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes

DATA = PeerData.load("digits", peers=4)
LINE = torch.arange(20.0)[:, None] / 10, torch.arange(20.0) / 3
REGRESSION = PeerData.from_tensors([LINE] * 3, test=LINE)
BACKDOOR = {"trigger": Trigger(size=2), "target": 0, "peer": 1, "fraction": 0.5}
CLASS = ForgetRequest.class_(3)
SETTING = {"data": DATA, "request": CLASS, "rounds": 20, "progress": False}
ONE_GRADIENT = 1e-4  # as a fraction of retraining in this setting, at most
RECORD = TuningRecord(seeds=(0,), data=("digits",))
SCALE = SearchScale(
    rounds=200, batches=8000, learning_rate=0.1, strong_convexity=0.01, max_cost=0.2
)
WITHOUT_SPACE = {"retrain", "dp-gossip", "langevin"}  # settings fix their guarantee


@dataclass(frozen=True)
class ShortTraining:
    rounds: int = 1
    rate: float = 0.001

    search_space = {  # noqa: RUF012
        "rounds": {"low": 1, "high": 20},
        "rate": {"low": 0.001, "high": 0.1, "log": True},
    }

    def unlearn(self, run, request, rng):
        peers = ProtocolContext(self, run, request)
        peers.train(self.rounds, learning_rate=self.rate)
        return peers.outcome()


@dataclass(frozen=True)
class Crashing:
    def unlearn(self, run, request, rng):
        raise KeyError("a fault")


@pytest.fixture(autouse=True)
def _own_registries(monkeypatch):
    """Undo what a test registers."""
    for registry in REGISTRIES.values():
        registry.names()
        monkeypatch.setattr(registry, "_entries", dict(registry._entries))


@pytest.mark.long
def test_the_rounding_of_gradients_does_not_put_a_trial_over_its_budget():
    options = SETTING | {"protocols": [ShortTraining(rounds=11)], "max_cost": 0.55}
    (trial,) = tune(**options, trials=1).to_frame().to_dict("records")
    assert 0.55 < trial["cost-relative-gradients"] < 0.55 + ONE_GRADIENT
    assert trial["eligible"]


@pytest.mark.long
def test_the_choice_is_the_best_trial_within_the_budget_and_resumes(tmp_path):
    options = SETTING | {"protocols": ["fine-tune", ShortTraining()], "max_cost": 0.6}
    few = tune(**options, trials=2, folder=tmp_path)
    done = {p: p.stat().st_mtime_ns for p in tmp_path.glob("*/cases/*/case.json")}
    tuned = tune(**options, trials=4, folder=tmp_path)
    assert len(done) == 5
    assert all(p.stat().st_mtime_ns == t for p, t in done.items())
    frame = tuned.to_frame()
    assert frame.query("trial <= 2")["objective"].tolist() == (
        few.to_frame()["objective"].tolist()
    )
    assert frame.groupby("method").size().tolist() == [4, 4]
    assert frame.query("trial == 1")["settings"].tolist() == ["", ""]
    own = frame.query("method == 'short-training'")
    assert own["cost-relative-gradients"].tolist() == pytest.approx(
        [0.05, 1.0, 0.55, 0.8], abs=ONE_GRADIENT
    )
    assert own["eligible"].tolist() == [True, False, True, False]
    for _, rows in frame.groupby("method"):
        best = rows.query("eligible")["objective"].min()
        close = rows[rows["eligible"] & (rows["objective"] <= best + 0.005)]
        assert rows.query("chosen")["cost-relative-gradients"].tolist() == [
            close["cost-relative-gradients"].min()
        ]
    tuned = replace(tuned, spares_accuracy=False)  # as in a folder of 0.4.0
    assert tuned.best[1] == ShortTraining(rounds=11, rate=0.0215)
    assert "rounds=11 rate=0.0215" in str(tuned)
    assert replace(tuned, max_cost=0.5).best[1] == ShortTraining()
    drawn = tuned.plot().frame().query("method == 'short-training'")
    assert drawn["cost-relative-gradients"].is_monotonic_increasing
    assert drawn["gap"].is_monotonic_decreasing
    assert len(drawn) > 1
    assert drawn["gap"].min() == own["objective"].min()


@pytest.mark.long
def test_one_and_two_workers_give_the_same_trials():
    options = SETTING | {
        "protocols": ["fed-osd", "rr-du"],
        "trials": 2,
        "seeds": [0],
    }
    one, two = (tune(**options, max_cost=0.5, jobs=jobs) for jobs in (1, 2))
    assert one.to_frame().equals(two.to_frame())
    assert one.best == two.best
    assert len(one.best) == 2


@pytest.mark.long
def test_the_test_samples_cannot_change_the_choice():
    data, poisoned = backdoored(DATA, **BACKDOOR)
    other = TensorBatch(torch.rand(7, *data.test.inputs.shape[1:]), torch.arange(7))
    options = SETTING | {"request": poisoned, "protocols": "fine-tune", "trials": 3}
    options |= {"metrics": ["test-accuracy", "attack-success"]}
    first, second = (
        tune(**options | {"data": each}) for each in (data, replace(data, test=other))
    )
    assert first.to_frame().equals(second.to_frame())
    assert first.best == second.best
    assert first.to_frame()["test-accuracy"].min() > 0.7  # not those of ``other``


def test_validation_samples_leave_training_and_spare_the_named_forget_set():
    data, poisoned = backdoored(DATA, **BACKDOOR)
    named = ForgetRequest.samples(2, range(100)).resolve(data)
    split = with_validation_as_test(data, [named, CLASS.resolve(data)], seed=0)
    held = np.flatnonzero(~split.keep)
    assert split.test.inputs.equal(data.store.inputs[held])
    assert not (named.mask(data) | poisoned.resolve(data).mask(data))[held].any()
    assert 0.19 < (~split.keep[data.rows(0)]).mean() <= 0.2
    assert (split.test.labels == 3).sum() > 10  # non-members for the attack
    assert named.resolve(split).items == named.items
    other = with_validation_as_test(data, [named], seed=1)
    assert (other.keep != split.keep).any()


def test_peers_too_small_for_validation_are_refused():
    x, y = torch.rand(4, 2), torch.tensor([0, 1, 0, 1])
    data = PeerData.from_tensors([(x, y), (x, y)], test=(x, y))
    with pytest.raises(DataError, match="must have a peer with 5 samples"):
        with_validation_as_test(data, [], seed=0)


@pytest.mark.parametrize("name", sorted(set(unlearners.names()) - WITHOUT_SPACE))
@pytest.mark.parametrize("max_cost", [None, 0.001, 0.2])
def test_every_built_in_space_gives_valid_settings_that_extend(name, max_cost):
    protocol = unlearners.build(name)
    space = search_space_of(protocol, replace(SCALE, max_cost=max_cost), {})
    tried = [one.protocol for one in candidates(protocol, space, 8)]
    assert space
    assert tried[0] == protocol
    assert max_cost == 0.001 or len(tried) >= 4
    assert len(set(map(repr, tried))) == len(tried)
    assert [one.protocol for one in candidates(protocol, space, 3)] == tried[:3]
    for key in ("epsilon", "delta"):
        assert len({getattr(one, key, None) for one in tried}) == 1


def test_a_users_entry_replaces_one_entry_of_the_declared_space():
    space = search_space_of(FineTune(), SCALE, {"fine-tune": {"rounds": [7]}})
    tried = [one.protocol for one in candidates(FineTune(), space, 16)]
    assert {one.rounds for one in tried[1:]} == {7}
    assert len(tried) == 1 + len(space["learning_rate"]) == 6


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"space": {"rr-du": {"epsilon": [1, 9]}}}, InvalidArgumentError, "guarantee"),
        ({"space": {"rr-du": {"delta": [0.1]}}}, InvalidArgumentError, "guarantee"),
        ({"space": {"rrdu": {}}}, InvalidArgumentError, "among the tuned protocols"),
        ({"space": {"rr-du": {"hops": (1, 9)}}}, InvalidArgumentError, "'low': 1"),
        ({"space": {"rr-du": {"hop": [9]}}}, ConfigError, "space of rr-du.hop"),
        ({"space": {"rr-du": {"hops": [0]}}}, ConfigError, "space of rr-du.hops"),
        ({"space": {"rr-du": {"hops": {"low": 9}}}}, ConfigError, "space: the range"),
        ({"objective": "epsilon-spent"}, InvalidArgumentError, "direction: must be"),
        ({"objective": "gapp"}, ConfigError, "gapp"),
        ({"direction": "min"}, InvalidArgumentError, "direction"),
        ({"max_cost": 20}, InvalidArgumentError, "fraction of retraining"),
        ({"trials": 0}, InvalidArgumentError, "trials"),
        ({"protocols": with_tuning(RrDu(), RECORD)}, InvalidArgumentError, "already"),
        (
            {"data": REGRESSION, "model": "linear"}
            | {"request": ForgetRequest.whole_peer(1)},
            InvalidArgumentError,
            "without classes",
        ),
    ],
)
def test_bad_arguments_are_refused_before_anything_is_written(
    tmp_path, options, error, message
):
    with pytest.raises(error, match=message):
        tune(**SETTING | {"protocols": "rr-du", "folder": tmp_path / "t"} | options)
    assert not (tmp_path / "t").exists()


@pytest.mark.long
def test_a_users_objective_is_optimized_in_its_direction_and_edges_are_named():
    def distance_moved(view):
        return (view.state.params - view.before.params).norm(dim=1)

    space = {"short-training": {"rounds": [2], "rate": [0.002, 0.01, 0.05]}}
    options = SETTING | {"protocols": ShortTraining(rate=0.02), "space": space}
    options |= {"trials": 5, "objective": distance_moved}
    for direction, rate, edge in (("lower", 0.002, "low"), ("higher", 0.05, "high")):
        tuned = tune(**options, direction=direction)
        assert tuned.best == [ShortTraining(rounds=2, rate=rate)]
        assert f"rate={rate} is at the {edge} edge of its range" in tuned.notes[1]
        assert "had 4 of 5 trials" in tuned.notes[0]


def test_an_edge_is_the_outer_tenth_of_a_range():
    bounds = {"low": 0.01, "high": 100.0, "log": True}
    edges = [edge_of(bounds, value) for value in (0.02, 0.03, 30, 50)]
    assert edges == ["low", "", "", "high"]
    assert edge_of(["a", "b", "c"], "a") == ""


def test_a_trial_with_a_weaker_guarantee_or_a_missing_setting_is_not_eligible():
    both = frozenset({(0,), (1,)})
    first = TuningTrial(
        protocol=RrDu(),
        values={},
        reason="",
        settings=both,
        cost=0.1,
        guarantee=GuaranteeStatement(status="certified"),
    )
    first = replace(first, epsilon=1.0)
    trials = (
        first,
        replace(first, guarantee=GuaranteeStatement(status="heuristic"), epsilon=0.0),
        replace(first, epsilon=1.5),
        replace(first, settings=frozenset({(0,)})),
        replace(first, cost=0.3),
        replace(first, epsilon=0.9, cost=0.2),
    )
    search = ProtocolSearch(name="rr-du", space={}, trials=trials)
    assert search.within(0.2) == [trials[0], trials[5]]


@pytest.mark.long
def test_protocols_without_a_choice_are_left_out_with_the_reason():
    names = ["pdudt", "newton-fisher", "negation", "retrain"]
    tuned = tune(**SETTING, protocols=names, trials=2, max_cost=0.1)
    assert list(map(unlearners.name_of, tuned.best)) == ["negation", "retrain"]
    assert [tuning_of(one) for one in tuned.best] == [RECORD, None]
    assert "pdudt supports peer" in tuned.notes[0]
    assert "newton-fisher is left out: its cheapest trial costs" in tuned.notes[1]


@pytest.mark.long
def test_an_exact_result_has_nothing_to_tune_and_stays_exact():
    data, names = (
        DATA.with_features("random", width=16),
        ["one-shot-newton", "fast-retrain"],
    )
    tuned = tune(data=data, model="ridge-head", request=CLASS, protocols=names)
    assert tuned.to_frame()["claim"].tolist() == ["exact", "exact"]
    assert [tuning_of(one) for one in tuned.best] == [None, None]


def test_a_crash_shows_its_traceback():
    with pytest.raises(ProtocolCrashError) as raised:
        tune(**SETTING, protocols=Crashing(), trials=1)
    assert "a fault" in raised.value.__notes__[0]


@pytest.mark.long
def test_a_benchmark_and_a_comparison_name_a_seed_that_was_used_for_tuning():
    tuned = with_tuning(NewtonFisher(), RECORD)
    tables = [benchmark(**SETTING, protocols=tuned, seeds=s) for s in ([0, 1], [1])]
    assert ["tuned with the seed 0" in " ".join(t.notes) for t in tables] == [
        True,
        False,
    ]
    for table in tables:
        assert table.to_frame()["claim"].iloc[-1] == "certified_conditional"
        assert "tuned on data that include the forget set" in " ".join(table.notes)
    run = simulate("ring", DATA, "logistic", rounds=20)
    assert "used for tuning" in " ".join(str(compare(run, CLASS, tuned)).split())


@pytest.mark.parametrize("name", ["newton-fisher", "fast-retrain", "noisy-fine-tune"])
def test_a_guarantee_says_that_its_settings_were_tuned(name, tmp_path):
    run = simulate("ring", DATA, "logistic", rounds=5, folder=tmp_path / "run")
    plain = unlearners.build(name)
    assert unlearn(run, CLASS, plain).certificate.status in ("exact", "certified")
    elsewhere = with_tuning(plain, replace(RECORD, data=("mnist",)))
    assert "other data (mnist)" in unlearn(run, CLASS, elsewhere).certificate.to_text()
    outcome = unlearn(run, CLASS, with_tuning(plain, RECORD), folder=run.folder)
    assert outcome.certificate.status == "certified_conditional"
    assert "data that include the forget set (digits)" in outcome.certificate.to_text()
    (stored,) = load_outcomes(load_run(run.folder))
    assert tuning_of(stored.protocol) == RECORD
    commit_outcome(outcome)
    kept = load_run(run.folder).carried_out[-1].certificate
    assert kept.status == "certified_conditional"


def test_the_record_survives_tables_and_pickling_and_changes_no_other_protocol():
    tuned = with_tuning(FineTune(rounds=3), RECORD)
    assert tuning_of(protocol_of(form_of(tuned))) == RECORD
    assert tuning_of(pickle.loads(pickle.dumps(tuned))) == RECORD
    assert form_of(tuned).keys() - form_of(FineTune(rounds=3)).keys() == {"tuned_on"}


@pytest.mark.long
def test_a_benchmarks_figure_joins_all_variants_of_a_protocol():
    variants = [FineTune(rounds=4), FineTune(rounds=2), "negation"]
    result = benchmark(**SETTING, protocols=[*variants, "retrain"])
    drawn = plot(result, "gap-cost").frame()
    gaps = result.to_frame().set_index("method")["gap"]
    assert drawn[["method", "cost-relative-gradients", "gap"]].values.tolist() == [
        ["before", 0.0, gaps["before"]],
        ["retrain", 1.0, 0.0],
        ["fine-tune", pytest.approx(0.1, abs=ONE_GRADIENT), gaps["fine-tune rounds=2"]],
        ["fine-tune", pytest.approx(0.2, abs=ONE_GRADIENT), gaps["fine-tune rounds=4"]],
        ["negation", pytest.approx(0.5, abs=ONE_GRADIENT), gaps["negation"]],
    ]
    with pytest.raises(MissingInputError, match="add 'retrain'"):
        benchmark(**SETTING, protocols="negation").plot(name="gap-cost")


@pytest.mark.long
def test_the_command_writes_a_benchmark_of_the_choice_on_other_seeds(tmp_path, capsys):
    def run(*words):
        with pytest.raises(SystemExit) as ended:
            main([*words, "--runs", str(tmp_path), "--jobs", "1", "--json"])
        assert not ended.value.code
        return json.loads(capsys.readouterr().out)

    options = "--request class=3 --protocols fine-tune --trials 3 --rounds 40"
    space = "--max-cost 0.08 --space fine-tune.rounds=[2,3]"
    tuned = run("tune", *options.split(), *space.split())
    (best,) = tuned["best"]
    assert best["rounds"] in (2, 3)
    assert best["tuned_on"]["seeds"] == [0]
    assert [trial["eligible"] for trial in tuned["trials"]] == [False, True, True]
    final = run("benchmark", str(tmp_path / "tune" / "best.toml"))
    assert final["rows"][-1]["runs"] == 3
    assert not any("used for tuning" in note for note in final["notes"])


@pytest.mark.long
def test_a_time_that_is_only_a_lower_bound_is_marked():
    config = SimulationConfig.plain(rounds=20, schedule=RandomMatching())
    study = {"data": DATA, "request": CLASS, "config": config, "progress": False}
    tuned = tune(protocols="newton-fisher", trials=1, max_cost={"time": 10}, **study)
    assert "≥" in str(tuned)
    assert any("may exceed the budget" in note for note in tuned.notes)
    assert tuned.to_frame()["time-is-lower-bound"].all()
