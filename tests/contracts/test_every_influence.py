"""Influence under every trainer, variant and schedule, held against changed data."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from trainings import (
    CASES,
    DATA,
    OWNER,
    ROUNDS,
    TRAINERS,
    USUAL,
    N,
    main_cases,
    main_or_slow,
    train,
    trained,
)

from dfl_unlearn import FlatModel, PeerData, influence
from dfl_unlearn.engine.config import trainers
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.reporting.report import report_page
from dfl_unlearn.simulation.after_requests.light_cone import (
    at_most_one_hop_per_round,
    light_cone_peer_mask,
)
from dfl_unlearn.tracing.derivative_by_trainer import supported_influence_modes
from dfl_unlearn.tracing.exact_influence import (
    mixing_power_traces,
    track_influence,
    who_influenced,
)
from dfl_unlearn.tracing.influence_trace import influence_trace

pytestmark = pytest.mark.long

LINEAR = [case for case in CASES if "exact" in supported_influence_modes(CASES[case])]


def worker(case):
    """The peer that took the longest steps; a walk may never come to another one."""
    return int(trained(case).record.gradient_norms[:2].sum(axis=0).argmax())


def weighted(case, weight, rounds=ROUNDS):
    """Least squares without a bias: rows times sqrt(w) have the weight w."""
    parts = []
    for peer in range(N):
        rows, factor = DATA.local(peer), weight**0.5 if peer == worker(case) else 1
        x, y = rows.inputs.double() / 3, rows.labels.double() + 0.5
        parts.append((factor * x, factor * y))
    module = torch.nn.Linear(4, 1, bias=False)
    torch.nn.init.constant_(module.weight, 0.1)
    model = FlatModel.from_module(module, "squared-error")
    data = PeerData.from_tensors(parts, test=parts[0], num_classes=0)
    return train(case, data, model, config=replace(CASES[case], rounds=rounds))


@pytest.mark.matrix(every=3)
@pytest.mark.parametrize("case", main_or_slow(LINEAR))
def test_the_derivative_is_the_difference_quotient(case):
    less, run, more = (weighted(case, 1 + step) for step in (-1e-5, 0, 1e-5))
    quotient = (more.state.params - less.state.params).numpy() / 2e-5
    source = worker(case)
    found = track_influence(run, source, vectors=True).vectors[-1]
    np.testing.assert_allclose(found, quotient, atol=1e-9)  # step squared, and rounding
    peer = int(np.abs(quotient).sum(axis=1).argmax())
    back = who_influenced(run, peer, torch.ones(4)).values[source]
    assert back == pytest.approx(quotient[peer].sum(), abs=1e-9)


@pytest.mark.matrix(every=3)
@pytest.mark.parametrize("case", [c for c in TRAINERS if not CASES[c].private])
def test_the_measured_difference_is_that_to_rows_of_weight_0(case):
    run, without = weighted(case, 1), weighted(case, 0)
    found = track_influence(run, worker(case), "leave_out", vectors=True).vectors[-1]
    assert found.any()
    np.testing.assert_allclose(
        found, run.state.params - without.state.params, atol=1e-14
    )


@main_cases
def test_no_bit_changes_outside_the_light_cone(case):
    run, other = (weighted(case, weight, rounds=2) for weight in (1, 4))
    source = worker(case)
    outside = ~light_cone_peer_mask(run, [source])
    assert run.state.params[outside].equal(other.state.params[outside])
    for mode in ("leave_out", "mixing_power"):
        assert not influence(run, source, mode=mode).norms[:, outside].any()
    if at_most_one_hop_per_round(run.config):
        assert outside[run.topology.hops(source) > 2].all()
    assert outside.any() or run.config.schedule is not None


@pytest.mark.matrix(every=3)
@main_cases
def test_a_mode_is_served_as_listed_and_says_what_it_is(case):
    run, source = trained(case), worker(case)
    listed, found = supported_influence_modes(run.config), {}
    for mode in ("exact", "norm_bound", "leave_out", "mixing_power"):
        if mode not in listed:
            with pytest.raises(UnsupportedRequestError, match="leave_out"):
                influence(run, source, mode=mode)
            continue
        if mode == "norm_bound" and run.config.private:
            continue  # a clipped softmax has no known smoothness
        trace = found[mode] = influence(run, source, mode=mode)
        assert trace.norms.shape == (ROUNDS, N)
        assert np.isfinite(trace.norms).all()
        qualified = any(w in str(trace.reach()) for w in ("(estimated", "(measured"))
        assert qualified == (mode != "exact")
    if {"exact", "norm_bound"} <= set(found):
        assert (found["exact"].norms <= found["norm_bound"].norms * (1 + 1e-9)).all()
    if not run.config.private:
        assert influence(run, source).mode == listed[0]


def test_a_subclass_and_a_schedule_get_no_bound_from_the_record():
    own = type("Own", (trainers.get("d-sgd"),), {})()
    runs = {
        "trainer Own": train("d-sgd", config=replace(USUAL, trainer=own)),
        "topology changed": trained("base-graph"),
    }
    for why, run in runs.items():
        with pytest.raises(UnsupportedRequestError, match=why):
            influence_trace(run.record, run.topology, OWNER)
    assert influence(runs["trainer Own"], OWNER).mode == "leave_out"


@pytest.mark.parametrize(
    "case",
    [
        # For every change: rounds, events, and a network that changes.
        pytest.param(
            c, marks=() if c in ("d-sgd", "ad-psgd", "mobility") else pytest.mark.slow
        )
        for c in (*TRAINERS, "mobility", "push-sum,arcs")
    ],
)
def test_the_page_speaks_of_one_hop_a_round_only_where_that_holds(case):
    run = trained(case)
    page = report_page(run)
    in_step = run.config.trainer.form != "events" and run.config.schedule is None
    assert ("each hop takes one round" in page) == in_step
    assert "The influence of peer 0 reached" in page


@pytest.mark.parametrize("case", ["async-gossip,parts", "ad-psgd", "push-sum,arcs"])
def test_mixing_power_of_all_sources_is_that_of_each(case):
    run = trained(case)
    for trace in mixing_power_traces(run, range(N), ROUNDS):
        alone = influence(run, trace.source, mode="mixing_power")
        np.testing.assert_array_equal(trace.norms, alone.norms)


def test_push_sum_ends_with_even_shares_although_masses_are_not():
    run = train("push-sum,arcs", config=replace(CASES["push-sum"], rounds=300))
    assert run.state.slots["mass"].std() > 0.3
    shares = influence(run, OWNER, mode="mixing_power").shares()[-1]
    np.testing.assert_allclose(shares, 1 / N, rtol=0.1)  # the last steps are uneven
