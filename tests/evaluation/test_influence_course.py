"""The course of influence: each peer's distance to its twin in every round."""

from dataclasses import dataclass, replace

import numpy as np
import pytest
import torch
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
from sequences import settings
from sequences.custom_protocols import register

import dfl_unlearn as dfl
from dfl_unlearn import evaluate, unlearn
from dfl_unlearn.errors import InvalidArgumentError, UnsupportedRequestError
from dfl_unlearn.evaluation.twin import course as courses
from dfl_unlearn.evaluation.twin.course import influence_courses

DISTANCE = "twin-parameter-distance"
PEER = KINDS["peer"]


@pytest.mark.parametrize("arrival", [ARRIVAL, None])
@pytest.mark.parametrize("kind", KINDS)
def test_the_whole_course_agrees_with_two_worlds_in_plain_loops(kind, arrival):
    request = replace(KINDS[kind], round=arrival)
    plain, asked = course_in_plain_loops(request)
    (course,) = influence_courses([unlearn(trained(), request, TUNING)])
    assert course.arrival == (arrival or ROUNDS)
    assert 0.05 < asked[-1].mean() / plain[-1].mean() < 0.99
    np.testing.assert_allclose(course.without_request, plain, rtol=1e-6)
    np.testing.assert_allclose(course.after_request, asked, rtol=1e-6)


def assert_ends_in_the_table(outcomes):
    for outcome, course in zip(outcomes, influence_courses(outcomes), strict=True):
        table, members = evaluate(outcome, DISTANCE), outcome.members
        ends = {"before": course.without_request[-1], "after": course.after_request[-1]}
        assert ends["before"].any()
        for world, last in ends.items():
            expected = at_peers(table, DISTANCE, world)
            np.testing.assert_allclose(last[members], expected, rtol=1e-12)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.matrix(cover=(), also=["table, four faults", "private, contracting"])
@pytest.mark.parametrize("setting", settings.SETTINGS)
def test_the_last_point_is_the_value_of_the_table(setting):
    run, checked = settings.trained(setting), 0
    for kind in ("samples", "departure"):
        for arrival in (None, 2):
            request, outcomes = settings.request_on(run, kind), []
            for name in ("retrain", "fine-tune", "one-shot-newton"):
                try:
                    outcomes.append(unlearn(run, replace(request, round=arrival), name))
                except dfl.errors.DflUnlearnError:
                    continue
            if outcomes:
                assert_ends_in_the_table(outcomes)
                checked += 1
    assert checked


def test_runs_with_a_join_or_without_a_record_have_a_course():
    joined = trained().join(DATA.local(0), [0, 2]).train(2)
    bare = train(record=dfl.RecordPlan(parts=frozenset()))
    assert_ends_in_the_table([unlearn(joined, PEER.undated, TUNING)])
    assert_ends_in_the_table([unlearn(bare, PEER, TUNING)])


def test_noise_is_no_influence_and_an_exact_result_stays_at_zero():
    outcomes = [unlearn(trained(), PEER, name) for name in ("newton-fisher", "retrain")]
    noised, exact = influence_courses(outcomes)
    assert not exact.after_request.any()
    assert 0 < noised.after_request.max() < 0.01 * noised.without_request[-1].mean()


def test_an_outcome_remembers_its_distances_and_no_models(monkeypatch):
    outcome = unlearn(trained(), PEER, TUNING)
    (course,) = influence_courses([outcome])
    shapes = [values.shape for values in vars(course).values()]
    assert shapes == [(ROUNDS + 1, DATA.n), (ROUNDS - ARRIVAL + 1, DATA.n)]
    monkeypatch.delattr(courses, "_side_by_side")
    assert influence_courses([outcome]) == [course]


@dataclass(frozen=True)
class Restless:
    def unlearn(self, run, request, rng):
        peers = dfl.ProtocolContext(self, run, request)
        peers.adopt(peers.models + torch.rand_like(peers.models))
        return peers.outcome()


def test_what_has_no_course_is_refused(monkeypatch):
    register(monkeypatch, {"restless": Restless})
    run, secure = trained(), dfl.NewtonFisher(noise_mode="secure")
    later = unlearn(run, KINDS["samples"].undated, TUNING).as_run()
    for outcome, reason in (
        (unlearn(run, PEER, Restless()), "a protocol that can be repeated"),
        (unlearn(run, PEER, secure), "secure noise"),
        (unlearn(later, PEER.undated, TUNING), "without earlier requests"),
    ):
        with pytest.raises(UnsupportedRequestError, match=reason):
            influence_courses([outcome])
    both = [unlearn(run, replace(PEER, round=t), TUNING) for t in (2, 3)]
    with pytest.raises(InvalidArgumentError, match="of one request"):
        influence_courses(both)
