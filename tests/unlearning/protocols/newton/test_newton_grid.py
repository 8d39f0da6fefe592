"""Newton/Fisher over its whole grid of fields: an epsilon only where all is proven."""

import itertools
import json
from dataclasses import replace
from functools import cache
from html import unescape
from typing import get_args

import numpy as np
import pytest
from networks import blobs
from noises import measured

from dfl_unlearn.accounting.certificate import Certificate
from dfl_unlearn.accounting.gaussian import gaussian_delta
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig
from dfl_unlearn.engine.rejected_attempts import Refusals
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.errors import (
    InvalidArgumentError,
    NonPositiveCurvatureError,
    ResidualExceedsCapError,
    SolverNotConvergedError,
    UnsupportedRequestError,
)
from dfl_unlearn.models.zoo import models
from dfl_unlearn.reporting.report import report_page
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.simulation.simulator import simulate
from dfl_unlearn.unlearning.apply import unlearn
from dfl_unlearn.unlearning.protocols.newton.hyperparameters import (
    Curvature,
    NewtonScope,
    NoisePlacement,
)
from dfl_unlearn.unlearning.protocols.newton.newton_fisher import NewtonFisher

DATA = blobs([9, 7, 8, 6], features=4, dtype=np.float64)
REQUESTS = {
    "samples": ForgetRequest.samples(peer=1, indices=[0, 3]),
    "adaptive": ForgetRequest.samples(peer=1, indices=[0, 3], adaptive=True),
    "peer": ForgetRequest.whole_peer(2),
    "class": ForgetRequest.class_(1),
}
REFUSALS = (
    ResidualExceedsCapError,
    NonPositiveCurvatureError,
    SolverNotConvergedError,
    UnsupportedRequestError,
)
KINDS = ("convex", "flat", "network")


@cache
def run_of(kind):
    """A strongly convex model, one without l2, and a network."""
    build = {
        "convex": ("logistic", {"l2": 0.05}),
        "flat": ("logistic", {"l2": 0.0}),
        "network": ("mlp", {"l2": 0.05, "hidden": (3,)}),
    }
    name, options = build[kind]
    model = models.build(name, input_shape=(4,), num_classes=3, **options)
    config = SimulationConfig.plain(
        rounds=20,
        trainer=DSgd(form="cta"),
        local=LocalSteps(batch_size=None, learning_rate=0.1),
        evaluate_every=0,
        dtype="float64",
    )
    return simulate("ring", DATA, model, config)


@cache
def grid():
    """All combinations of fields that may be built, in a fixed order."""
    found = []
    for values in itertools.product(
        get_args(NewtonScope),
        get_args(Curvature),
        get_args(NoisePlacement),
        (False, True),
        (0, 1),
    ):
        scope, curvature, placement, stationary, recovery = values
        fields = {
            "epsilon": 0.7,
            "scope": scope,
            "curvature": curvature,
            "noise_placement": placement,
            "assume_stationary": stationary,
            "recovery_rounds": recovery,
            "residual_cap": 30.0,
        }
        try:
            found.append(NewtonFisher(**fields))
        except InvalidArgumentError:
            continue
    return found


def attempt(kind, request, protocol):
    """One outcome, or None where it is refused; networks need some damping."""
    run = run_of(kind).replaced(refusals=Refusals())
    if kind != "convex":
        protocol = replace(protocol, damping=2.0)
    try:
        return unlearn(run, REQUESTS[request], protocol)
    except REFUSALS:
        assert run.ledger.entries == ()
        return None


def check(kind, request, outcome):
    """What may be said of an outcome follows from what it rests on."""
    certificate = outcome.certificate
    protocol = outcome.protocol
    weak = [
        a
        for a in certificate.assumptions
        if a.source == "estimated" or a.state == "violated"
    ]
    trusted = [
        a
        for a in certificate.assumptions
        if a.source == "assumed" or a.state == "unknown"
    ]
    words = certificate.to_text()
    stored = json.loads(certificate.to_json())
    assert Certificate.from_json(certificate.to_json()) == certificate
    assert {e.status for e in outcome.ledger.entries} == {certificate.status}
    if weak or kind != "convex":
        assert certificate.status == stored["status"] == "heuristic"
        assert certificate.epsilon is certificate.delta is None
        assert stored["epsilon"] is stored["delta"] is None
        assert (stored["nominal_epsilon"], stored["nominal_delta"]) == (0.7, 1e-5)
        assert words.startswith("HEURISTIC — not a certified (ε,δ) guarantee: ")
        assert "certified" not in words.replace("not a certified", "").lower()
        for assumption in weak:
            assert any(
                r.startswith(f"{assumption.name}: ") for r in certificate.reasons
            )
        return
    expected = "certified"
    if trusted or request == "adaptive":
        expected = "certified_conditional"
    assert certificate.status == stored["status"] == expected
    assert (certificate.epsilon, certificate.delta) == (0.7, 1e-5)
    assert certificate.nominal_epsilon is certificate.nominal_delta is None
    assert certificate.bound == "capped"
    mu = certificate.sensitivity / certificate.noise_std
    assert gaussian_delta(mu, 0.7) <= 1e-5
    assert certificate.noise_std > 0
    (name,) = [
        a.name
        for a in certificate.assumptions
        if a.name.startswith("distance to the exact")
    ]
    assert measured(outcome, name) <= protocol.residual_cap


def sampled(kind, request):
    """Every 5th combination, a different set for each kind and request."""
    shift = 19 * KINDS.index(kind) + 5 * list(REQUESTS).index(request)
    return grid()[shift % 5 :: 5]


@pytest.mark.long
def test_the_grid_is_no_empty_one():
    fields = [(p.scope, p.curvature, p.noise_placement) for p in grid()]
    for position, kind in enumerate((NewtonScope, Curvature, NoisePlacement)):
        assert {f[position] for f in fields} == set(get_args(kind))
    assert len(grid()) > 30


@pytest.mark.matrix(cover=["kind"])
@pytest.mark.long
@pytest.mark.parametrize("request_kind", REQUESTS)
@pytest.mark.parametrize("kind", KINDS)
def test_an_epsilon_is_printed_only_where_everything_is_proven(kind, request_kind):
    outcomes = [attempt(kind, request_kind, p) for p in sampled(kind, request_kind)]
    done = [outcome for outcome in outcomes if outcome is not None]
    assert len(done) >= len(outcomes) // 3
    for outcome in done:
        check(kind, request_kind, outcome)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["convex", "network"])
def test_a_report_calls_only_the_certified_certified(kind):
    protocol = NewtonFisher(epsilon=0.7, damping=2.0, residual_cap=30.0)
    outcome = attempt(kind, "samples", protocol)
    page = unescape(report_page(ResultsView.of(outcome)))
    heuristic = kind == "network"
    assert ('class="badge heuristic"' in page) == heuristic
    assert ('class="badge certified' not in page) == heuristic
    assert ("not a guarantee" in page) == heuristic
    assert ("certified at ε = 0.7" not in page) == heuristic


@pytest.mark.slow
@pytest.mark.parametrize("request_kind", ["samples", "class"])
@pytest.mark.parametrize("kind", KINDS)
def test_the_whole_grid(kind, request_kind):
    claimed = 0
    for protocol in grid():
        outcome = attempt(kind, request_kind, protocol)
        if outcome is not None:
            check(kind, request_kind, outcome)
            claimed += outcome.certificate.epsilon is not None
    assert (claimed > 0) == (kind == "convex")
