"""Requests that arrive in an earlier round, after which training runs to its end."""

from dataclasses import replace

import numpy as np
import pytest
from dated_requests import (
    ARRIVAL,
    DATA,
    KINDS,
    ROUNDS,
    TUNING,
    at_peers,
    course_in_plain_loops,
    train,
    trained,
)

import dfl_unlearn as dfl
from dfl_unlearn import ForgetRequest, LocalSteps, evaluate, unlearn
from dfl_unlearn.data.merge_requests import coalesce
from dfl_unlearn.engine.config import trainers
from dfl_unlearn.errors import InvalidArgumentError, UnsupportedRequestError
from dfl_unlearn.experiment.schema import RequestForm
from dfl_unlearn.graph import load_graph, partition_graph, peers_of
from dfl_unlearn.simulation.folder.config_and_request_json import request_to_dict
from dfl_unlearn.unlearning.requests import arrival
from dfl_unlearn.unlearning.storage.outcomes import load_outcomes

PEER = KINDS["peer"]
LEAVING = ForgetRequest.whole_peer("ann", departure="leave", round=ARRIVAL)
FAULTS = (
    dfl.MessageLoss(p=0.2),
    dfl.MarkovChurn(p_leave=0.2, p_return=0.6),
    dfl.Delay(probabilities=(0.6, 0.4)),
)
TRAININGS = {
    "cosine with a warm-up beyond the request": {
        "local": LocalSteps(batch_size=4, lr_schedule="cosine", warmup=ARRIVAL + 2)
    },
    "adam": {"local": LocalSteps(batch_size=4, optimizer="adam", learning_rate=0.01)},
    "gradient tracking": {"trainer": trainers.build("gradient-tracking")},
    "transient faults": {"faults": dfl.FaultPlan(models=FAULTS)},
}


@pytest.mark.parametrize("training", TRAININGS)
@pytest.mark.long
def test_retraining_at_a_round_equals_the_reference_bitwise(training):
    run = train(**TRAININGS[training])
    for request in (*KINDS.values(), *([] if run.config.faults else [LEAVING])):
        outcome = unlearn(run, request, "retrain", reference=True)
        assert outcome.state.params.equal(outcome.reference.state.params), request
        assert not outcome.state.params.equal(run.state.params)
        assert outcome.state.round == outcome.reference.state.round == ROUNDS
        assert (outcome.certificate.status, outcome.cost.rounds) == ("exact", ARRIVAL)


@pytest.mark.parametrize("kind", KINDS)
def test_all_rounds_share_the_denominator_of_the_run_without_a_request(kind):
    plain, asked = course_in_plain_loops(KINDS[kind])
    outcome = unlearn(trained(), KINDS[kind], TUNING)
    found = at_peers(evaluate(outcome, "remaining-influence"), "remaining-influence")
    np.testing.assert_allclose(found, asked[-1] / plain[-1].mean(), rtol=1e-6)
    assert outcome.run is trained()
    assert (outcome.cost.rounds, outcome.recovery) == (TUNING.rounds, None)


def test_the_last_round_is_a_request_without_a_round():
    last = unlearn(trained(), replace(PEER, round=ROUNDS), "newton-fisher")
    plain = unlearn(trained(), PEER.undated, "newton-fisher")
    assert (last.request, last.attempt) == (plain.request, plain.attempt)
    assert last.as_run().state.params.equal(plain.state.params)
    assert "round" not in request_to_dict(last.request)


def test_each_round_has_noise_of_its_own():
    rounds = (2, ARRIVAL, None)
    outcomes = [
        unlearn(trained(), replace(PEER, round=t), "newton-fisher") for t in rounds
    ]
    assert len({outcome.attempt for outcome in outcomes}) == len(rounds)


@pytest.mark.parametrize(
    ("scope", "status"), [("joint", "certified"), ("release", "heuristic")]
)
def test_later_training_keeps_only_a_joint_guarantee(scope, status):
    protocol = dfl.NewtonFisher(scope=scope)
    assert unlearn(trained(), PEER.undated, protocol).certificate.status == "certified"
    assert unlearn(trained(), PEER, protocol).certificate.status == status


def test_a_comparison_names_the_round_and_trains_up_to_it_once(monkeypatch):
    labels, train_again = [], arrival.train_again

    def counted(run, data, config, *rest):
        labels.append(config.rounds)
        return train_again(run, data, config, *rest)

    monkeypatch.setattr(arrival, "train_again", counted)
    result = dfl.compare(trained(), PEER, ["retrain", dfl.FineTune(rounds=0)])
    assert labels == [ARRIVAL]
    assert "peer bob (10 samples) after round 5:" in result.headline
    assert "(10 samples) after round 5" in str(result["retrain"])
    assert result["retrain"].reference is result["fine-tune"].reference is not None
    assert result["fine-tune"].cost.gradient_evaluations == 0


@pytest.mark.parametrize(
    "asked",
    [
        *KINDS.values(),
        LEAVING,
        ForgetRequest.records([3, 20], round=2),
        ForgetRequest.whole_peers([1, 3], round=2),
        ForgetRequest.each_peer(round=2),
        ForgetRequest.poisoned(round=2),
        ForgetRequest.graph(nodes=[4], round=np.int64(2)),
    ],
    ids=repr,
)
def test_every_kind_keeps_its_round_in_a_file(asked):
    assert RequestForm.of(asked).build() == asked != asked.undated
    assert f"round={asked.round}" in repr(asked)


@pytest.mark.long
def test_a_graph_request_takes_a_round():
    parts = partition_graph(load_graph("karate"), 3)
    data, model = peers_of(parts)
    run = dfl.simulate("ring", data, model, rounds=6)
    request = ForgetRequest.graph(nodes=[0, 33], round=2)
    outcome = unlearn(run, request, "retrain", reference=True)
    assert outcome.state.params.equal(outcome.reference.state.params)
    assert not outcome.state.params.equal(run.state.params)


def test_a_stored_trial_reloads_but_is_never_committed(tmp_path):
    run = train(folder=tmp_path / "run")
    outcome = unlearn(run, PEER, "newton-fisher", reference=True, folder=run.folder)
    (stored,) = load_outcomes(run)
    assert stored.request == outcome.request
    assert stored.state.params.equal(outcome.state.params)
    for each in (outcome, stored):
        with pytest.raises(UnsupportedRequestError, match=r"round: .* to commit"):
            dfl.commit_outcome(each)
        with pytest.raises(UnsupportedRequestError, match=r"round: .* to continue"):
            each.as_run()
    with pytest.raises(dfl.errors.MissingInputError):
        run.erase()


def continued():
    return unlearn(trained(), ForgetRequest.whole_peer(0), "retrain").as_run()


def imported():
    run = trained()
    parts = run.topology, run.data, run.model, run.state.params
    return dfl.TrainedRun.from_states(
        *parts, config=dfl.SimulationConfig.plain()
    ).train(ROUNDS)


CRASH = dfl.FaultPlan(models=(dfl.ScheduledChurn(events=((3, 0, "leave"),)),))
REFUSED = {
    "private training": lambda: train(trainer=dfl.DpGossip(), local=LocalSteps()),
    "peers that crash or leave": lambda: train(faults=CRASH),
    "asynchronous": lambda: train(trainer=trainers.build("ad-psgd")),
    "peers that joined": lambda: trained().join(DATA.local(0), [0, 2]),
    "earlier requests": continued,
    "imported models": imported,
}


@pytest.mark.parametrize("case", REFUSED)
def test_a_run_that_cannot_be_paused_is_refused_with_a_remedy(case):
    run = REFUSED[case]()
    for call in (unlearn, dfl.compare):
        with pytest.raises(UnsupportedRequestError, match=f"round: .*{case}.*as_run"):
            call(run, PEER, "retrain")


def test_lists_audits_and_missing_rounds_are_refused():
    run, both = trained(), [PEER, KINDS["samples"].undated]
    for call in (
        lambda: unlearn(run, both, "retrain"),
        lambda: unlearn(run, both, "retrain", coalesce=True),
        lambda: coalesce(both, DATA),
        lambda: dfl.audit_epsilon(run, PEER, "newton-fisher"),
        lambda: evaluate(unlearn(run, PEER, "retrain"), "rounds-to-recover"),
    ):
        with pytest.raises(UnsupportedRequestError, match="round: must be left out"):
            call()
    with pytest.raises(InvalidArgumentError, match="at most the 12 rounds"):
        unlearn(run, replace(PEER, round=ROUNDS + 1), "retrain")
    for wrong in (0, 2.5, True, "3"):
        with pytest.raises(dfl.errors.DflUnlearnError, match="round: must be"):
            ForgetRequest.whole_peer(1, round=wrong)


def study(rounds, **options):
    requests = [ForgetRequest.whole_peer(1, round=t) for t in rounds]
    setting = {"peers": 3, "rounds": 6, "seeds": [0], "protocols": ["fine-tune"]}
    return dfl.benchmark(
        "ring", "gaussian-classes", request=requests, **setting | options
    )


def test_a_study_checks_the_round_before_it_trains(tmp_path):
    with pytest.raises(InvalidArgumentError, match="at most the 6 rounds"):
        study([2, 7], folder=tmp_path / "study")
    assert not list(tmp_path.glob("study/cases/*"))


@pytest.mark.long
def test_the_round_is_a_numeric_axis_of_a_study():
    result = study([1, 3, 6], metrics="remaining-influence")
    frame = result.to_frame().query("method == 'fine-tune'")
    assert frame["round"].tolist() == [1, 3, 6]
    assert frame["remaining-influence"].diff().dropna().gt(0).all()
    (axes,) = dfl.plot(result, "lines", metric="remaining-influence").axes
    assert axes.get_xlabel() == "round"
    assert [1, 3, 6] in [list(line.get_xdata()) for line in axes.lines]
